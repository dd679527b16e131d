//! A lock in etcd, and data in Postgres. The first worker stalls, the second one takes over, and Postgres
//! refuses the late write. A token's number is the revision at which its lock was created.
//!
//!     cargo run --example etcd -- postgres://localhost/app etcd://localhost:2379
//!
//! The feature `etcd` needs `protoc` to compile: see docs/guide/install.md.

use std::time::Duration;

use fencegate::GuardedPool;
use sqlx::{Executor, PgPool};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [_, postgres, etcd] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("give the URLs of Postgres and etcd".into());
    };
    println!("the late write: {}", run(postgres, etcd).await?);
    Ok(())
}

/// Returns the error of the late write.
pub async fn run(postgres: &str, etcd: &str) -> Result<sqlx::Error, Box<dyn std::error::Error>> {
    let pool = PgPool::connect(postgres).await?;
    fencegate::migrate(&pool).await?;
    pool.execute("create table if not exists example_stock_count (worker text)")
        .await?;
    let locks = fencegate::connect(postgres, Some(etcd)).await?;

    let first = locks.acquire("stock", Duration::from_secs(4)).await?;
    // Like a paused process, it stops renewing, and this guard does not learn of the loss.
    first.set_max_hold(Duration::from_millis(1))?;
    let stalled = GuardedPool::new(&pool, first.fence(), first.token());

    let second = locks.acquire("stock", Duration::from_secs(30)).await?;
    let db = second.guard(&pool);
    db.execute("insert into example_stock_count values ('second')")
        .await?;

    let late = stalled
        .execute("insert into example_stock_count values ('first')")
        .await;
    second.release().await?;
    Ok(late.err().ok_or("the late write was accepted")?)
}
