//! Pays an invoice with each database library: under a lease that is held, and under one that is lost.
//!
//!     tests/run/rust-libraries
//!
//! It changes only the table of `schema.sql`, which the manual's copies of these recipes call `invoice`.

mod with_deadpool;
mod with_diesel;
mod with_sea_orm;
mod with_sqlx;
mod with_sqlx_08;

use std::{
    env,
    error::Error,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use deadpool_postgres::{Config, tokio_postgres::NoTls};
use diesel::Connection;
use fencegate::Lease;
use sqlx::types::chrono::{DateTime, Utc};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

static NOTICES: AtomicUsize = AtomicUsize::new(0);

/// Counts the warnings of Postgres that reach the crate `log`.
struct NoticeCounter;

impl log::Log for NoticeCounter {
    fn enabled(&self, metadata: &log::Metadata) -> bool {
        metadata.target() == "sqlx::postgres::notice"
    }

    fn log(&self, record: &log::Record) {
        NOTICES.fetch_add(self.enabled(record.metadata()).into(), Ordering::Relaxed);
    }

    fn flush(&self) {}
}

fn main() -> Result<()> {
    log::set_logger(&NoticeCounter).map_err(|error| error.to_string())?;
    log::set_max_level(log::LevelFilter::Warn);
    with_sqlx::main()?;
    compare_libraries(&env::var("DATABASE_URL")?)
}

#[tokio::main]
async fn compare_libraries(url: &str) -> Result<()> {
    let (pool, locks) = (
        sqlx::PgPool::connect(url).await?,
        fencegate::connect(url, None).await?,
    );
    // Compiles only while fencegate leaves sqlx's feature `time` off.
    let _: Option<DateTime<Utc>> = sqlx::query_scalar!("select now()").fetch_one(&pool).await?;
    let count_payments = async || -> Result<u64> {
        let reset = sqlx::query!("update example_payable set paid = false where paid");
        Ok(reset.execute(&pool).await?.rows_affected())
    };
    assert_eq!(count_payments().await?, 1, "the first program");
    for library in ["sqlx", "deadpool", "diesel", "SeaORM", "sqlx 0.8"] {
        let lease = locks.acquire("billing", Duration::from_secs(600)).await?;
        pay(library, url, &lease).await?;
        assert_eq!(count_payments().await?, 1, "{library}");
        locks.force_release(lease.fence(), None).await?;
        let refusal = format!("{:?}", pay(library, url, &lease).await);
        let refusals = ["is stale", "Stale"];
        assert!(
            refusals.iter().any(|word| refusal.contains(word)),
            "{library}: {refusal}"
        );
        assert_eq!(count_payments().await?, 0, "{library}");
        println!("{library}: writes while it holds the lease, and is refused afterwards");
    }
    check_own_build(url, &pool).await
}

/// Checks what only a program with its own logger and features can show.
async fn check_own_build(url: &str, pool: &sqlx::PgPool) -> Result<()> {
    let before = NOTICES.load(Ordering::Relaxed);
    sqlx::raw_sql("do $$ begin raise warning 'stock is low'; end $$")
        .execute(pool)
        .await?;
    assert_eq!(
        NOTICES.load(Ordering::Relaxed),
        before + 1,
        "fencegate has silenced the log"
    );
    let error = fencegate::connect(url, Some("etcd://localhost:2379"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("--features etcd"), "{error}");
    Ok(())
}

async fn pay(library: &str, url: &str, lease: &Lease) -> Result<()> {
    match library {
        "sqlx" => {
            let db = lease.guard(&sqlx::PgPool::connect(url).await?);
            let update = sqlx::query_scalar!(
                "update example_payable set paid = true where id = $1 returning id",
                7
            );
            assert_eq!(update.fetch_one(&db).await?, 7);
        }
        "deadpool" => {
            let url = Some(url.to_owned());
            let pool = Config {
                url,
                ..Config::default()
            }
            .create_pool(None, NoTls)?;
            with_deadpool::pay(&pool, lease).await?;
        }
        "diesel" => _ = with_diesel::pay(&mut diesel::PgConnection::establish(url)?, lease)?,
        "SeaORM" => with_sea_orm::pay(&sea_orm::Database::connect(url).await?, lease).await?,
        _ => with_sqlx_08::pay(&sqlx08::PgPool::connect(url).await?, lease).await?,
    }
    Ok(())
}
