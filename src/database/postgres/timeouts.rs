//! How long Postgres may take to respond, and how long an idle connection is trusted.

use std::time::Duration;

/// How long the client waits for a short statement or commit of fencegate's, such as a lease's. This is not
/// the server's `statement_timeout`, and does not limit a migration or statements on the user's tables.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a ping may take: it waits for no lock and no disk.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a server may take to accept a connection, and to tell its state. `connect_timeout` raises it.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that was idle for longer is pinged before it is used.
pub(crate) const POOL_MAX_IDLE_WITHOUT_PING: Duration = Duration::from_secs(1);

/// The same for the store's sessions: if a write is sent on a dead connection, its outcome is unknown.
pub const WRITE_MAX_IDLE_WITHOUT_PING: Duration = Duration::from_millis(10);

/// Fails with an I/O error if the future takes longer than `STATEMENT_TIMEOUT`. Its connection cannot be
/// used any more.
pub(super) async fn within_deadline<T>(
    future: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, sqlx::Error> {
    within(STATEMENT_TIMEOUT, future).await
}

pub async fn within<T>(
    timeout: Duration,
    future: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, sqlx::Error> {
    let result = tokio::time::timeout(timeout, future).await;
    result.unwrap_or_else(|_| {
        let message = format!("the server did not answer within {} s", timeout.as_secs());
        Err(std::io::Error::new(std::io::ErrorKind::TimedOut, message).into())
    })
}
