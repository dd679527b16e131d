//! Statements and transactions on the pool. A single statement or a `begin` that meets a dead connection is
//! retried on another one.

use sqlx::{
    AssertSqlSafe, Connection, Postgres, SqlSafeStr, SqlStr, Transaction, pool::PoolConnection,
    postgres::PgRow,
};

use super::{
    PgQuery,
    commit::{self, CommitOutcome, commit_within_deadline},
    connection_errors::{is_dead_connection, is_usable_after},
    primary_pool::PrimaryPool,
    sqlx_gaps::replication_warning::replicated,
    timeouts::{PING_TIMEOUT, within, within_deadline},
};
use crate::database::{DatabaseError, SqlState};

/// Begins a transaction of fencegate's own. If this process is suspended in the middle, the server terminates
/// the session, so that no other process waits for its locks.
const BEGIN_STATEMENT: &str =
    "begin isolation level read committed; set local idle_in_transaction_session_timeout = '5s'";

/// Removes what other clients of a pooler have left in this session.
const FORGET_STATEMENTS: &str = "; deallocate all";

/// Calls `attempt` with a connection, and again with another one while connections are dead.
async fn with_connection<T, F>(
    pool: &PrimaryPool,
    attempt: impl Fn(PoolConnection<Postgres>) -> F,
) -> Result<Result<T, sqlx::Error>, DatabaseError>
where
    F: Future<Output = Result<T, sqlx::Error>>,
{
    // Each failure removes a connection from the pool. If a new one is dead too, the server is at fault.
    let mut dead_connections = pool.num_idle() + 1;
    loop {
        let result = attempt(pool.connection().await?).await;
        if let Err(error) = &result {
            pool.replace_connections_after(error);
        }
        match result {
            Err(error) if dead_connections > 0 && is_dead_connection(&error) => dead_connections -= 1,
            result => return Ok(result),
        }
    }
}

/// Returns a connection that has just answered a ping.
pub async fn acquire(pool: &PrimaryPool) -> Result<PoolConnection<Postgres>, DatabaseError> {
    Ok(with_connection(pool, ping).await??)
}

/// Returns how many connections Postgres allows the login of this pool. Returns `None` behind a pooler, whose
/// clients share those connections.
pub async fn connection_limit(pool: &PrimaryPool) -> Result<Option<u32>, DatabaseError> {
    let mut connection = acquire(pool).await?;
    Ok(pool.read_connection_limit(&mut connection).await?)
}

/// Returns the connection if it answers, and closes it otherwise.
pub(super) async fn ping(
    mut connection: PoolConnection<Postgres>,
) -> Result<PoolConnection<Postgres>, sqlx::Error> {
    match within(PING_TIMEOUT, connection.ping()).await {
        Ok(()) => Ok(connection),
        Err(error) => {
            connection.close_on_drop();
            // Report even a timeout as a dead connection, because another connection may work.
            Err(std::io::Error::new(std::io::ErrorKind::ConnectionAborted, error).into())
        }
    }
}

/// Begins a read committed transaction. The server terminates the session if the transaction is idle for five
/// seconds.
///
/// # Errors
/// Returns [`DatabaseError::Unavailable`] if there is no working connection, or if earlier commits still wait
/// for a lost synchronous standby.
///
/// # Cancel safety
/// If you drop the future, the transaction is rolled back in the background.
pub async fn begin(pool: &PrimaryPool) -> Result<Transaction<'static, Postgres>, DatabaseError> {
    pool.check_standby().await?;
    begin_without_standby_check(pool).await
}

/// Like [`begin`], but also works while the synchronous standby is lost.
pub async fn begin_without_standby_check(
    pool: &PrimaryPool,
) -> Result<Transaction<'static, Postgres>, DatabaseError> {
    let begin = |connection| {
        let statement = begin_statement(pool, BEGIN_STATEMENT);
        within_deadline(Transaction::begin(connection, Some(statement)))
    };
    Ok(with_connection(pool, begin).await??)
}

/// Returns the `begin` statement, followed by `deallocate all` if the pooler forgets statements. Such a
/// pooler may give the transaction a session that still has other clients' prepared statements.
pub fn begin_statement(pool: &PrimaryPool, begin: &str) -> SqlStr {
    let suffix = if pool.forgets_statements() {
        FORGET_STATEMENTS
    } else {
        ""
    };
    AssertSqlSafe(format!("{begin}{suffix}")).into_sql_str()
}

/// Begins a transaction with this statement, on any pool. The statement must not contain untrusted text.
///
/// # Cancel safety
/// If you drop the future, the transaction is rolled back in the background.
pub async fn begin_with(
    pool: &PrimaryPool,
    statement: &str,
) -> Result<Transaction<'static, Postgres>, DatabaseError> {
    let begin = |connection| Transaction::begin(connection, Some(begin_statement(pool, statement)));
    Ok(with_connection(pool, begin).await??)
}

/// Returns one value of each item, as the argument of a statement that takes arrays.
pub fn column<'a, I, T>(items: &'a [I], value: impl Fn(&'a I) -> T) -> Vec<T> {
    items.iter().map(value).collect()
}

/// Runs a statement, and retries it on another connection if the first one is dead.
async fn fetch<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> PgQuery<'q>,
) -> Result<Result<Vec<PgRow>, sqlx::Error>, DatabaseError> {
    let _share = pool.reserve().await?;
    with_connection(pool, |mut connection| {
        let statement = statement();
        async move { fetch_on(pool, &mut connection, statement).await }
    })
    .await
}

/// Runs a statement on this connection, and closes the connection on drop if it cannot be used any more.
pub(super) async fn fetch_on(
    pool: &PrimaryPool,
    connection: &mut PoolConnection<Postgres>,
    statement: PgQuery<'_>,
) -> Result<Vec<PgRow>, sqlx::Error> {
    let rows = async {
        if !pool.forgets_statements() {
            // PgBouncer tracks only named statements, so an unnamed one may be gone when it is executed.
            return replicated(statement.persistent(true).fetch_all(&mut **connection)).await;
        }
        // Only a transaction makes sure that the statement is prepared and executed in the same session.
        let begin = begin_statement(pool, "begin isolation level read committed");
        let mut transaction = connection.begin_with(begin).await?;
        let rows = statement.fetch_all(&mut *transaction).await?;
        match commit::send(&mut transaction, &[]).await {
            CommitOutcome::Committed(_) => Ok(rows),
            CommitOutcome::RolledBack(error) | CommitOutcome::Unknown(error) => Err(error),
        }
    };
    let rows = within_deadline(rows).await;
    if rows.as_ref().is_err_and(|error| !is_usable_after(error)) {
        connection.close_on_drop();
    }
    rows
}

/// Runs a query, and returns its rows.
pub async fn rows<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> PgQuery<'q>,
) -> Result<Vec<PgRow>, DatabaseError> {
    Ok(fetch(pool, statement).await??)
}

/// Runs a query that returns at most one row.
pub async fn optional<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> PgQuery<'q>,
) -> Result<Option<PgRow>, DatabaseError> {
    Ok(rows(pool, statement).await?.into_iter().next())
}

/// Runs a query that returns one row.
pub async fn one<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> PgQuery<'q>,
) -> Result<PgRow, DatabaseError> {
    optional(pool, statement)
        .await?
        .ok_or_else(|| sqlx::Error::RowNotFound.into())
}

/// Runs a statement as a separate read committed transaction, usually in one round trip. On a dead connection
/// it is retried, so it must be idempotent.
///
/// # Errors
/// [`DatabaseError::OutcomeUnknown`] if the connection broke, or did not answer in time.
///
/// # Cancel safety
/// The statement may or may not be committed.
pub async fn run_alone<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> PgQuery<'q>,
) -> Result<PgRow, DatabaseError> {
    pool.check_standby().await?;
    let rows = fetch(pool, &statement).await?;
    let rows = committed(pool, rows, &statement).await?;
    rows.into_iter()
        .next()
        .ok_or_else(|| sqlx::Error::RowNotFound.into())
}

/// Returns the rows of a statement that was sent as a separate transaction. The statement may have failed
/// because the default isolation level of the role or the database is not read committed. It then runs again
/// at that level.
pub(super) async fn committed<'q>(
    pool: &PrimaryPool,
    rows: Result<Vec<PgRow>, sqlx::Error>,
    statement: impl FnOnce() -> PgQuery<'q>,
) -> Result<Vec<PgRow>, DatabaseError> {
    match rows {
        Err(error)
            if SqlState::InvalidTransactionState.matches(&error)
                || SqlState::SerializationFailure.matches(&error) =>
        {
            run_read_committed(pool, statement()).await
        }
        rows => CommitOutcome::of_statement(rows).into_result(),
    }
}

/// Runs a statement in a read committed transaction, and commits it.
async fn run_read_committed(pool: &PrimaryPool, statement: PgQuery<'_>) -> Result<Vec<PgRow>, DatabaseError> {
    let mut transaction = begin(pool).await?;
    let rows = within_deadline(statement.fetch_all(&mut *transaction)).await?;
    commit_within_deadline(transaction).await?;
    Ok(rows)
}
