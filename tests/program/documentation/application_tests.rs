//! The recipe for `#[sqlx::test]` in docs/application-tests.md. The clients' suites run the other recipes.

use std::{env, process::Command};

use fencegate::{Error, Lease, Locks};
use sqlx::{Executor, PgPool};

use crate::support::Postgres;

/// Set in the process that runs the recipe.
const IS_CHILD: &str = "FENCEGATE_TEST_SQLX_RECIPE";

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

/// sqlx reads `DATABASE_URL`, so this test starts a server, and then runs itself with that variable.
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
    if env::var_os(IS_CHILD).is_some() {
        return recipe::run();
    }
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/application-tests.md"));
    assert!(page.unwrap().contains(include_str!("sqlx_recipe.rs")));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let server = Postgres::start().await;
        let output = Command::new(env::current_exe().unwrap())
            .args(["sqlx_recipe_passes", "--nocapture"])
            .env(IS_CHILD, "1")
            .env("DATABASE_URL", server.url())
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"),
            "{output:?}"
        );
        // sqlx only warns if it cannot drop the test's database.
        assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    });
}
