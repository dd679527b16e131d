//! Connections whose statements a test interleaves by hand.

use fencegate::Token;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection, Row};

use super::{eventually, eventually::CONDITION_TIMEOUT};

/// All isolation levels that Postgres has.
pub const ISOLATION_LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

/// One connection to Postgres.
pub struct Session {
    pub connection: PgConnection,
    pub pid: i32,
}

impl Session {
    pub async fn open(url: &str) -> Self {
        let mut session = Self {
            connection: PgConnection::connect(url).await.unwrap(),
            pid: 0,
        };
        session.pid = session.text("select pg_backend_pid()").await.parse().unwrap();
        session
    }

    /// Runs statements. Returns the number of rows, or the SQLSTATE.
    pub async fn run(&mut self, sql: &str) -> Result<usize, String> {
        let rows = self.connection.fetch_all(sqlx::raw_sql(AssertSqlSafe(sql))).await;
        rows.map(|rows| rows.len()).map_err(|error| sqlstate(&error))
    }

    /// Runs statements that have to succeed.
    #[track_caller]
    pub fn must(&mut self, sql: &str) -> impl Future<Output = usize> {
        let caller = std::panic::Location::caller();
        async move {
            let rows = self.connection.fetch_all(sqlx::raw_sql(AssertSqlSafe(sql))).await;
            rows.unwrap_or_else(|error| panic!("{caller}: {error}: {sql}"))
                .len()
        }
    }

    /// Returns the only value of a query as a text; `None` for null.
    #[track_caller]
    pub fn value(&mut self, sql: &str) -> impl Future<Output = Option<String>> {
        let caller = std::panic::Location::caller();
        async move {
            let row = self.connection.fetch_one(sqlx::raw_sql(AssertSqlSafe(sql))).await;
            let row = row.unwrap_or_else(|error| panic!("{caller}: {error}: {sql}"));
            // Everything arrives as text, because the statement has no parameters.
            row.try_get_unchecked(0).unwrap()
        }
    }

    /// The same for a query that may fail. The error is its SQLSTATE.
    pub async fn try_value(&mut self, sql: &str) -> Result<Option<String>, String> {
        let row = self.connection.fetch_one(sqlx::raw_sql(AssertSqlSafe(sql))).await;
        row.map(|row| row.try_get_unchecked(0).unwrap())
            .map_err(|error| sqlstate(&error))
    }

    /// Returns the only value of a query as a text, which is not null.
    pub async fn text(&mut self, sql: &str) -> String {
        self.value(sql).await.unwrap_or_else(|| panic!("null: {sql}"))
    }

    pub async fn begin(&mut self, isolation: &str) {
        self.must(&format!("begin isolation level {isolation}")).await;
    }

    /// Asserts that the transaction cannot commit, because a takeover or the idle timeout has ended its session.
    pub async fn assert_terminated(&mut self) {
        let result = self.connection.execute("commit").await;
        let error = result.expect_err("the stale transaction has committed");
        // A reset of the connection can overtake the server's last message.
        assert!(
            matches!(error, sqlx::Error::Io(_)) || ["57P01", "25P03"].contains(&&*sqlstate(&error)),
            "{error}"
        );
    }

    /// Calls a function of fencegate with a fence and a token as bind parameters, as programs do.
    pub async fn call(&mut self, function: &str, fence: &str, token: &Token) -> Result<bool, String> {
        let sql = format!("select fencegate.{function}($1, $2)");
        let called = sqlx::query_scalar(AssertSqlSafe(sql))
            .bind(fence)
            .bind(token.expose());
        called
            .fetch_one(&mut self.connection)
            .await
            .map_err(|error| sqlstate(&error))
    }

    /// Enters a fence.
    pub async fn enter(&mut self, fence: &str, token: &Token) -> Result<bool, String> {
        self.call("enter", fence, token).await
    }

    /// Acquires a fence that is free, for an hour.
    pub async fn acquire(&mut self, fence: &str) -> Token {
        self.text(&format!("select fencegate.acquire('{fence}', '1 h')"))
            .await
            .parse()
            .unwrap()
    }

    /// Expires the lease that Postgres has granted for a fence, as if its TTL had passed.
    pub async fn expire(&mut self, fence: &str) {
        let update = "update fencegate.current_token set expires_at = now()";
        let expired = self
            .must(&format!("{update} where name = '{fence}' returning name"))
            .await;
        assert_eq!(expired, 1, "the fence {fence} must exist");
    }

    /// Replaces a text in a function of fencegate, for example to make a timeout last an hour.
    pub async fn rewrite_function(&mut self, function: &str, text: &str, replacement: &str) {
        let query = format!("select pg_get_functiondef('fencegate.{function}'::regproc)");
        let definition = self.text(&query).await;
        assert_eq!(definition.matches(text).count(), 1, "`{text}` in {function}");
        self.must(&definition.replace(text, replacement)).await;
    }

    /// Takes a fence as the holder of another lock does, perhaps from an earlier one.
    pub async fn take(&mut self, fence: &str) -> Token {
        let token = self.text(&format!("select fencegate.take('{fence}')")).await;
        token.parse().unwrap()
    }

    /// Waits until the session with this process id waits for a lock.
    pub async fn until_blocked(&mut self, pid: i32) {
        self.until(&format!(
            "select wait_event_type = 'Lock' from pg_stat_activity where pid = {pid}"
        ))
        .await;
    }

    /// Waits until a query returns true.
    #[track_caller]
    pub fn until(&mut self, condition: &str) -> impl Future<Output = ()> {
        eventually(CONDITION_TIMEOUT, async move || {
            let row = self
                .connection
                .fetch_optional(sqlx::raw_sql(AssertSqlSafe(condition)))
                .await;
            row.unwrap()
                .is_some_and(|row| row.try_get_unchecked::<Option<&str>, _>(0).unwrap() == Some("t"))
        })
    }
}

/// Returns the SQLSTATE, or the text of an error that has none.
pub fn sqlstate(error: &sqlx::Error) -> String {
    match error {
        sqlx::Error::Database(error) => error.code().unwrap_or_default().into_owned(),
        other => other.to_string(),
    }
}
