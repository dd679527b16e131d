//! Locks in Redis, which can lose them: after a failover to a replica that lacks a lock, Redis grants it to a
//! second client. Here the lock is deleted instead. The first holder does not know it, and its write is
//! refused.
//!
//!     cargo run --example redis -- redis://127.0.0.1:6379 shop.db

use std::{path::Path, time::Duration};

use fencegate::{Error, Lease, SqliteFile, connect};

const FENCE: &str = "shop:stock";
const TTL: Duration = Duration::from_secs(30);

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let redis = arguments.next().ok_or("give the URL of a Redis server")?;
    let file = arguments.next().unwrap_or_else(|| "shop.db".into());
    println!("the first holder: {}", run(&redis, Path::new(&file)).await?);
    Ok(())
}

/// Returns the error that the first holder gets.
pub async fn run(redis: &str, file: &Path) -> Result<String, Box<dyn std::error::Error>> {
    let locks = connect(&format!("sqlite:{}", file.display()), Some(redis)).await?;
    let shop = SqliteFile::open(file).await?;
    sqlx::raw_sql("create table if not exists example_stock (socks integer not null)")
        .execute(shop.pool())
        .await?;
    let first = locks.acquire(FENCE, TTL).await?;
    write_stock(&shop, &first, 12).await?;

    // The lock is a plain key, as redis-py's `Lock` uses it.
    let mut server = redis::Client::open(redis)?
        .get_multiplexed_async_connection()
        .await?;
    let _: i64 = redis::cmd("DEL")
        .arg(format!("fencegate/locks/{FENCE}"))
        .query_async(&mut server)
        .await?;

    let second = locks.acquire(FENCE, TTL).await?;
    write_stock(&shop, &second, 11).await?;
    let refusal = match write_stock(&shop, &first, 13).await {
        Err(error) if error.is_stale() => error.to_string(),
        other => return Err(format!("expected a refusal, not {other:?}").into()),
    };
    second.release().await?;
    Ok(refusal)
}

async fn write_stock(shop: &SqliteFile, lease: &Lease, socks: i64) -> Result<(), Error> {
    let mut transaction = lease.begin(shop).await?;
    sqlx::query("insert into example_stock values ($1)")
        .bind(socks)
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await
}
