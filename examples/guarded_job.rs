//! A worker hangs in the middle of a payment, with an open transaction, until its lease is over. Another
//! worker takes over and pays all invoices. When the first one wakes up, its payment is refused.
//!
//!     cargo run --example guarded_job -- postgres://postgres@localhost/postgres

use std::time::Duration;

use fencegate::{Error, GuardedPool, connect};
use sqlx::{Executor, PgPool};

const FENCE: &str = "invoices:2026-11";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args()
        .nth(1)
        .ok_or("give the URL of a Postgres database")?;
    let (first, paid_by) = run(&url).await?;
    println!("the first worker: {first}");
    println!("the invoices were paid by: {}", paid_by.join(", "));
    Ok(())
}

/// Returns the result of the first worker's commit, and the worker that paid each invoice.
pub async fn run(url: &str) -> Result<(String, Vec<String>), Box<dyn std::error::Error>> {
    let pool = PgPool::connect(url).await?;
    fencegate::migrate(&pool).await?;
    let locks = connect(url, None).await?;
    pool.execute(
        "create table if not exists example_invoice (id int primary key, paid_by text);
         truncate example_invoice; insert into example_invoice values (1), (2), (3)",
    )
    .await?;

    let first = locks.acquire(FENCE, Duration::from_secs(3)).await?;
    let mut transaction = first.guard(&pool).begin().await?;
    transaction
        .execute("update example_invoice set paid_by = 'first' where paid_by is null")
        .await?;
    // From here on its lease is not renewed, as in a process that is paused.
    first.set_max_hold(Duration::from_millis(1))?;

    let second = locks.acquire(FENCE, Duration::from_secs(10)).await?;
    pay_all(&second.guard(&pool), "second").await?;
    second.release().await?;

    let result = match transaction.commit().await.map_err(Error::from) {
        Ok(()) => "committed".into(),
        Err(error) if error.needs_new_lease() => error.to_string(),
        Err(error) => return Err(error.into()),
    };
    let paid_by = sqlx::query_scalar("select paid_by from example_invoice order by id")
        .fetch_all(&pool)
        .await?;
    Ok((result, paid_by))
}

/// The work gets the guard, so that it has no way to write without the lease.
async fn pay_all(db: &GuardedPool, worker: &str) -> sqlx::Result<()> {
    let pay = sqlx::query("update example_invoice set paid_by = $1 where paid_by is null");
    pay.bind(worker).execute(db).await?;
    Ok(())
}
