//! Connections to Postgres: the pool, and statements and transactions with a deadline.
//!
//! No call here waits without a limit. A connection that does not answer within `STATEMENT_TIMEOUT` is
//! closed, and if it was committing, the outcome is unknown. Connections that died while idle are replaced
//! without an error.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;
use sqlx::{
    AssertSqlSafe, Connection, PgConnection, Postgres, Row, SqlSafeStr, SqlStr, Transaction,
    pool::PoolConnection,
    postgres::{PgArguments, PgDatabaseError, PgPoolOptions, PgRow, PgSeverity},
};

pub(crate) use super::commit::{commit, commit_within_deadline};
pub use super::primary_pool::PrimaryPool;
use super::{
    DatabaseError,
    commit::{self, CommitOutcome},
    is_read_only_server,
    primary_pool::Servers,
    replication_warning::replicated,
    server_list::ServerList,
    session,
};
use crate::server_url::UrlSource;

/// How long a statement or a commit may take.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a ping may take: it waits for no lock and no disk.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a server may take to accept a connection, and to tell its state. `connect_timeout` raises it.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that was idle for longer is pinged before it is used.
pub(crate) const POOL_MAX_IDLE_WITHOUT_PING: Duration = Duration::from_secs(1);

/// SQLSTATE of functions that need a read committed transaction.
const NOT_READ_COMMITTED: &str = "25000";

/// SQLSTATE of a conflict above read committed.
const SERIALIZATION_FAILURE: &str = "40001";

/// Begins a transaction of fencegate's own. If this process is suspended in the middle, the server ends the
/// session, so that no other process waits for its locks.
const BEGIN_STATEMENT: &str =
    "begin isolation level read committed; set local idle_in_transaction_session_timeout = '5s'";

/// Removes what other clients of a pooler have left in this session.
const FORGET_STATEMENTS: &str = "; deallocate all";

/// The error for a pool that the caller made, behind PgBouncer in transaction mode, if that is older than 1.21 or has no
/// `max_prepared_statements`.
pub(super) const MIXED_UP_STATEMENTS: &str = "a connection pooler mixes up the prepared statements of its \
    clients: use PgBouncer 1.21 or newer with max_prepared_statements, or connect to Postgres itself";

/// Size of a connection pool.
#[derive(Debug, Clone)]
pub struct PoolSize {
    /// The most connections. Defaults to 16.
    pub connections: u32,
    /// How long a caller waits for a connection. Defaults to 5 s.
    pub acquire_timeout: Duration,
}

impl Default for PoolSize {
    fn default() -> Self {
        Self {
            connections: 16,
            acquire_timeout: Duration::from_secs(5),
        }
    }
}

/// Makes a pool for the database at a URL, which can name several servers: `postgres://a:5432,b:5433/app`. Does
/// not connect yet.
///
/// A pool of one connection closes it soon after each use while the server runs short of connections.
///
/// # Errors
/// [`DatabaseError::Url`] if the URL cannot be used.
pub fn connect(url: impl Into<UrlSource>, size: &PoolSize) -> Result<PrimaryPool, DatabaseError> {
    Ok(connect_to(Servers::read(url.into())?, size))
}

/// Makes a pool of the default size for one server. Does not connect yet.
pub(crate) fn connect_with(options: sqlx::postgres::PgConnectOptions) -> PrimaryPool {
    connect_to(
        Servers::new(ServerList::of_options(options)),
        &PoolSize::default(),
    )
}

fn connect_to(servers: Servers, size: &PoolSize) -> PrimaryPool {
    let servers = Arc::new(servers);
    let options = servers.first();
    // sqlx counts the time to connect as waiting. A serverless database takes long to wake up.
    let acquire_timeout = match servers.connect_timeout {
        CONNECT_TIMEOUT => size.acquire_timeout,
        longer => size.acquire_timeout.max(longer),
    };
    let pool = PgPoolOptions::new()
        .max_connections(size.connections)
        .acquire_timeout(acquire_timeout)
        .test_before_acquire(false)
        .after_connect({
            let servers = servers.clone();
            move |connection, _| {
                let servers = servers.clone();
                Box::pin(async move {
                    let session = session::prepare(connection).await;
                    servers.meet(&session);
                    session.map(drop)
                })
            }
        })
        .before_acquire({
            let servers = servers.clone();
            move |connection, metadata| {
                let is_current = servers.is_current(metadata.age);
                Box::pin(async move { Ok(is_current && is_alive(connection, metadata.idle_for).await) })
            }
        })
        .after_release({
            let (servers, is_only) = (servers.clone(), size.connections == 1);
            move |connection, _| {
                let servers = servers.clone();
                Box::pin(async move {
                    let is_clean = clean_released_connection(connection).await?;
                    if is_clean && is_only {
                        servers.shortage.after_release(connection).await;
                    }
                    Ok(is_clean)
                })
            }
        })
        .connect_lazy_with(options);
    PrimaryPool::new(pool, servers)
}

/// Returns whether a connection can be used. One that was idle for long is asked, because the network may have
/// lost it without a sign, or the server may have become read-only. Others are used at once, and replaced when a
/// statement fails.
async fn is_alive(connection: &mut PgConnection, idle_for: Duration) -> bool {
    idle_for < POOL_MAX_IDLE_WITHOUT_PING
        || matches!(within(PING_TIMEOUT, is_read_only(connection)).await, Ok(false))
}

/// Returns whether the server refuses writes, because it is a standby or by its settings.
pub(super) async fn is_read_only(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let row = sqlx::raw_sql("show transaction_read_only")
        .fetch_one(connection)
        .await?;
    Ok(row.try_get::<&str, _>(0)? == "on")
}

/// Waits for the end of a statement that was dropped half way, and of the transaction that it may have begun.
/// Returns `false`, which closes the connection, if the session is read-only.
async fn clean_released_connection(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    {
        let flushed = pin!(connection.flush());
        if let Poll::Ready(flushed) = futures::poll!(flushed) {
            return flushed.map(|()| true);
        }
    }
    within_deadline(async {
        // sqlx forgets a transaction if its `begin` was dropped half way. The next statement on this
        // connection would be acknowledged, and never committed.
        let statements = sqlx::raw_sql("begin; rollback; select current_setting('transaction_read_only')");
        let rows = statements.fetch_all(connection).await?;
        Ok(rows.iter().all(|row| {
            row.try_get::<&str, _>(0)
                .is_ok_and(|is_read_only| is_read_only == "off")
        }))
    })
    .await
}

/// Fails with an I/O error if the future takes longer than `STATEMENT_TIMEOUT`. Its connection cannot be
/// used any more.
async fn within_deadline<T>(future: impl Future<Output = Result<T, sqlx::Error>>) -> Result<T, sqlx::Error> {
    within(STATEMENT_TIMEOUT, future).await
}

pub(crate) async fn within<T>(
    timeout: Duration,
    future: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, sqlx::Error> {
    let result = tokio::time::timeout(timeout, future).await;
    result.unwrap_or_else(|_| {
        let message = format!("the server did not answer within {} s", timeout.as_secs());
        Err(std::io::Error::new(std::io::ErrorKind::TimedOut, message).into())
    })
}

/// Returns whether only the connection failed, so that another one may do.
pub(crate) fn is_dead_connection(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(error) => error.kind() != std::io::ErrorKind::TimedOut,
        sqlx::Error::Protocol(_) => true,
        // The session was ended by an administrator, or by the crash of another one.
        sqlx::Error::Database(cause) => {
            cause.code().is_some_and(|code| code.starts_with("57P")) || is_from_read_only_server(error)
        }
        _ => false,
    }
}

/// Returns whether the server refused a statement because it is a standby or read-only. Nothing was written.
pub(crate) fn is_from_read_only_server(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::Database(error) if is_read_only_server(&**error))
}

/// Returns the server's message, followed by its hint if there is one.
pub(super) fn message_with_hint(error: &dyn sqlx::error::DatabaseError) -> String {
    match error.try_downcast_ref().and_then(PgDatabaseError::hint) {
        Some(hint) => format!("{}. {hint}", error.message()),
        None => error.message().to_owned(),
    }
}

/// Returns whether a connection can be used after this error.
pub(crate) fn is_usable_after(error: &sqlx::Error) -> bool {
    let cause = error
        .as_database_error()
        .and_then(|cause| cause.try_downcast_ref());
    cause.map(PgDatabaseError::severity) == Some(PgSeverity::Error) && !is_dead_connection(error)
}

/// Calls `attempt` with a connection, and again with another one while connections are dead.
async fn with_connection<T, F>(
    pool: &PrimaryPool,
    attempt: impl Fn(PoolConnection<Postgres>) -> F,
) -> Result<Result<T, sqlx::Error>, DatabaseError>
where
    F: Future<Output = Result<T, sqlx::Error>>,
{
    // Each failure removes a connection from the pool. If a new one is dead too, the server is at fault.
    // sqlx counts idle connections a moment too late, so the number can be below zero, which is a huge one.
    let mut dead_connections = pool.num_idle().min(pool.options().get_max_connections() as usize) + 1;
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

/// Returns the connection if it answers, and closes it otherwise.
pub(crate) async fn ping(
    mut connection: PoolConnection<Postgres>,
) -> Result<PoolConnection<Postgres>, sqlx::Error> {
    match within(PING_TIMEOUT, connection.ping()).await {
        Ok(()) => Ok(connection),
        Err(error) => {
            connection.close_on_drop();
            // Also after a timeout: another connection may do.
            Err(std::io::Error::new(std::io::ErrorKind::ConnectionAborted, error).into())
        }
    }
}

/// Begins a read committed transaction on a pool that [`connect`] made.
///
/// # Errors
/// [`DatabaseError::Unavailable`] if there is no living connection.
///
/// # Cancel safety
/// Yes: the pool rolls the transaction back.
pub async fn begin(pool: &PrimaryPool) -> Result<Transaction<'static, Postgres>, DatabaseError> {
    pool.check_standby().await?;
    begin_to_read(pool).await
}

/// Begins such a transaction even if its commit could not be replicated.
///
/// # Errors
/// As [`begin`].
pub async fn begin_to_read(pool: &PrimaryPool) -> Result<Transaction<'static, Postgres>, DatabaseError> {
    let begin = |connection| {
        let statement = in_new_session(pool, BEGIN_STATEMENT);
        within_deadline(Transaction::begin(connection, Some(statement)))
    };
    Ok(with_connection(pool, begin).await??)
}

/// Completes a statement that begins a transaction, and with it perhaps a session of which this client knows nothing.
pub(crate) fn in_new_session(pool: &PrimaryPool, begin: &str) -> SqlStr {
    let suffix = if pool.forgets_statements() {
        FORGET_STATEMENTS
    } else {
        ""
    };
    AssertSqlSafe(format!("{begin}{suffix}")).into_sql_str()
}

/// Begins a transaction with this statement, on any pool. The statement must not contain text from outside.
///
/// # Cancel safety
/// Yes: the transaction is rolled back.
pub(crate) async fn begin_with(
    pool: &PrimaryPool,
    statement: &str,
) -> Result<Transaction<'static, Postgres>, DatabaseError> {
    let begin = |connection| {
        BeginOnAnyPool(Some(Transaction::begin(
            connection,
            Some(in_new_session(pool, statement)),
        )))
    };
    Ok(with_connection(pool, begin).await??)
}

/// Begins a transaction with this statement, on a connection of any pool. Otherwise as [`begin_with`].
pub(crate) async fn begin_on(connection: PoolConnection<Postgres>, statement: String) -> BeginResult {
    let statement = AssertSqlSafe(statement).into_sql_str();
    BeginOnAnyPool(Some(Transaction::begin(connection, Some(statement)))).await
}

/// A `begin` that is completed and rolled back in the background if its future is dropped. sqlx itself
/// returns such a connection to the pool inside a transaction: see [`clean_released_connection`], which other
/// pools do not have.
struct BeginOnAnyPool(Option<BoxFuture<'static, BeginResult>>);

type BeginResult = Result<Transaction<'static, Postgres>, sqlx::Error>;

impl Future for BeginOnAnyPool {
    type Output = BeginResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<BeginResult> {
        let Some(begin) = &mut self.0 else {
            return Poll::Pending;
        };
        let result = std::task::ready!(begin.as_mut().poll(context));
        self.0 = None;
        Poll::Ready(result)
    }
}

impl Drop for BeginOnAnyPool {
    fn drop(&mut self) {
        if let Some(begin) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move { drop(begin.await) });
        }
    }
}

/// Returns one value of each item, as the argument of a statement that takes arrays.
pub(crate) fn column<'a, I, T>(items: &'a [I], value: impl Fn(&'a I) -> T) -> Vec<T> {
    items.iter().map(value).collect()
}

/// Returns a duration that sqlx sends as an interval: it refuses one with nanoseconds.
pub(crate) fn whole_microseconds(duration: Duration) -> Duration {
    Duration::new(duration.as_secs(), duration.subsec_micros() * 1000)
}

/// A statement with its arguments.
pub(crate) type Statement<'q> = sqlx::query::Query<'q, Postgres, PgArguments>;

/// Runs a statement on a connection that may be dead: then it runs again on another one.
async fn fetch<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> Statement<'q>,
) -> Result<Result<Vec<PgRow>, sqlx::Error>, DatabaseError> {
    with_connection(pool, |mut connection| {
        let statement = statement();
        async move { fetch_on(pool, &mut connection, statement).await }
    })
    .await
}

/// Runs a statement on this connection, and closes the connection on drop if it cannot be used any more.
pub(crate) async fn fetch_on(
    pool: &PrimaryPool,
    connection: &mut PoolConnection<Postgres>,
    statement: Statement<'_>,
) -> Result<Vec<PgRow>, sqlx::Error> {
    let rows = async {
        if !pool.forgets_statements() {
            // Behind PgBouncer, which keeps named statements only, an unnamed one may be gone when it is executed.
            return replicated(statement.persistent(true).fetch_all(&mut **connection)).await;
        }
        // Only inside a transaction does a statement meet its own preparation.
        let begin = in_new_session(pool, "begin isolation level read committed");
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
pub(crate) async fn rows<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> Statement<'q>,
) -> Result<Vec<PgRow>, DatabaseError> {
    Ok(fetch(pool, statement).await??)
}

/// Runs a query that returns at most one row.
pub(crate) async fn optional<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> Statement<'q>,
) -> Result<Option<PgRow>, DatabaseError> {
    Ok(rows(pool, statement).await?.into_iter().next())
}

/// Runs a query that returns one row.
pub(crate) async fn one<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> Statement<'q>,
) -> Result<PgRow, DatabaseError> {
    optional(pool, statement)
        .await?
        .ok_or_else(|| sqlx::Error::RowNotFound.into())
}

/// Runs a statement as a separate read committed transaction, in one round trip. On a dead connection it is
/// repeated, so repeating it has to be safe.
///
/// # Errors
/// [`DatabaseError::OutcomeUnknown`] if the connection broke, or did not answer in time.
///
/// # Cancel safety
/// The statement may or may not be committed.
pub(crate) async fn run_alone<'q>(
    pool: &PrimaryPool,
    statement: impl Fn() -> Statement<'q>,
) -> Result<PgRow, DatabaseError> {
    pool.check_standby().await?;
    let rows = fetch(pool, &statement).await?;
    let rows = committed(pool, rows, &statement).await?;
    rows.into_iter()
        .next()
        .ok_or_else(|| sqlx::Error::RowNotFound.into())
}

/// Returns the rows of a statement that was sent as a separate transaction. Where the default isolation level of
/// this role or database is not read committed, it failed for that reason, and runs again at that level.
pub(super) async fn committed<'q>(
    pool: &PrimaryPool,
    rows: Result<Vec<PgRow>, sqlx::Error>,
    statement: impl FnOnce() -> Statement<'q>,
) -> Result<Vec<PgRow>, DatabaseError> {
    match rows {
        Err(sqlx::Error::Database(error))
            if matches!(
                error.code().as_deref(),
                Some(NOT_READ_COMMITTED | SERIALIZATION_FAILURE)
            ) =>
        {
            run_read_committed(pool, statement()).await
        }
        rows => CommitOutcome::of_statement(rows).into_result(),
    }
}

/// Runs a statement in a read committed transaction, and commits it.
async fn run_read_committed(
    pool: &PrimaryPool,
    statement: Statement<'_>,
) -> Result<Vec<PgRow>, DatabaseError> {
    let mut transaction = begin(pool).await?;
    let rows = within_deadline(statement.fetch_all(&mut *transaction)).await?;
    commit_within_deadline(transaction).await?;
    Ok(rows)
}
