//! Tests of code that reads `DATABASE_URL`. The tests of one process cannot each set that variable.

use std::{env, process::Command};

use testkit::Postgres;

/// Set in the process that has the variable.
const IS_CHILD: &str = "FENCEGATE_TEST_IS_CHILD";

/// Starts a server with an empty database, and runs the named test again in a process that has its URL.
pub fn with_database_url(test: &str, run: fn()) {
    if env::var_os(IS_CHILD).is_some() {
        return run();
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let server = Postgres::start().await;
        let output = Command::new(env::current_exe().unwrap())
            .args([test, "--nocapture"])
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
