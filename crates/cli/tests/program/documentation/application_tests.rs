//! The recipe for `#[sqlx::test]` in docs/guide/testing.md. The clients' suites run the other recipes.

use std::sync::LazyLock;

use fencegate::{Error, Lease, Locks};
use sqlx::{
    Executor, PgPool,
    postgres::{PgConnectOptions, PgPoolOptions},
};
use testkit::eventually::CONDITION_TIMEOUT;
use tokio::{sync::Barrier, time::timeout};

use crate::database_url::with_database_url;

async fn create_tables(pool: &PgPool) -> sqlx::Result<()> {
    pool.execute("create table invoice as select false as paid")
        .await
        .map(drop)
}

async fn bill(locks: &Locks, pool: &PgPool, day: &str, charge: impl AsyncFn()) -> Result<(), Error> {
    let work = async |lease: &Lease| -> Result<(), Error> {
        charge().await;
        sqlx::query("update invoice set paid = true")
            .execute(&lease.guard(pool))
            .await?;
        Ok(())
    };
    locks.once_for("billing", day, work).await.map(drop)
}

#[test]
fn sqlx_recipe_passes() {
    // Inside a function, the test runner does not find the recipe, and so does not run it without a server.
    #[allow(unnameable_test_items)]
    mod recipe {
        use super::{bill, create_tables};

        include!("sqlx_recipe.rs");

        pub fn run() {
            stale_job_pays_nothing().unwrap();
        }
    }
    let page = std::fs::read_to_string(concat!(env!("CARGO_WORKSPACE_DIR"), "/docs/guide/testing.md"));
    assert!(page.unwrap().contains(include_str!("sqlx_recipe.rs")));
    with_database_url("sqlx_recipe_passes", recipe::run);
}

/// Twelve tests leave a few of sqlx's 20 connections, or none.
#[test]
fn parallel_sqlx_tests_use_fenced_pools() {
    #[allow(unnameable_test_items)]
    mod suite {
        use sqlx::postgres::{PgConnectOptions, PgPoolOptions};

        macro_rules! tests {
            ($($name:ident)*) => {
                $(
                    #[sqlx::test(migrations = false)]
                    async fn $name(options: PgPoolOptions, server: PgConnectOptions) {
                        super::write_beside_other_tests(options, server).await;
                    }
                )*
                pub fn run() {
                    std::thread::scope(|scope| { $(scope.spawn($name);)* });
                }
            };
        }
        tests!(a b c d e f g h i j k l);
    }
    with_database_url("parallel_sqlx_tests_use_fenced_pools", suite::run);
}

async fn write_beside_other_tests(options: PgPoolOptions, server: PgConnectOptions) {
    static TOGETHER: LazyLock<Barrier> = LazyLock::new(|| Barrier::new(12));
    let together = async || timeout(CONDITION_TIMEOUT * 4, TOGETHER.wait()).await.unwrap();
    let options = options.after_connect(|connection, _| {
        Box::pin(async { connection.execute("set app.paid = true").await.map(drop) })
    });
    let pool = options.connect_with(server.clone()).await.unwrap();
    together().await;
    fencegate::migrate(&pool).await.unwrap();
    create_tables(&pool).await.unwrap();
    let locks = fencegate::connect_with(&server, None).await.unwrap();
    together().await;

    let lease = locks.acquire("billing", CONDITION_TIMEOUT * 4).await.unwrap();
    let db = lease.pool(&pool).await.unwrap();
    let mut kept = db.acquire().await.unwrap();
    let pay = "update invoice set paid = current_setting('app.paid')::bool";
    kept.execute(pay).await.unwrap();
    let release = "select fencegate.force_release('billing')";
    pool.execute(release).await.unwrap();
    kept.execute("delete from invoice").await.unwrap_err();
    pool.fetch_one("select from invoice where paid").await.unwrap();
    drop(kept);
    // A release in the background could keep sqlx from dropping the database.
    lease.release().await.unwrap();
}
