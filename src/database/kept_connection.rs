//! A connection that is kept between statements. The pool would exchange a message with the server after each one.

use std::time::Duration;

use sqlx::{Postgres, pool::PoolConnection, postgres::PgRow};
use tokio::{runtime::Handle, time::Instant};

use super::{
    DatabaseError,
    postgres::{Statement, acquire, committed, fetch_on, is_from_read_only_server, is_usable_after, ping},
    primary_pool::PrimaryPool,
};

/// Runs one statement after the other, on one connection as long as it answers.
pub(crate) struct KeptConnection {
    pool: PrimaryPool,
    /// A connection that was idle for longer is pinged before it is used.
    max_idle_without_ping: Duration,
    /// With the times when it was taken from the pool, and last used.
    connection: Option<(PoolConnection<Postgres>, Instant, Instant)>,
}

impl KeptConnection {
    /// Takes a connection from the pool when it is needed.
    pub(crate) fn new(pool: PrimaryPool, max_idle_without_ping: Duration) -> Self {
        Self {
            pool,
            max_idle_without_ping,
            connection: None,
        }
    }

    /// Returns this connection, and leaves one that is not open yet.
    pub(crate) fn take(&mut self) -> Self {
        let next = Self::new(self.pool.clone(), self.max_idle_without_ping);
        std::mem::replace(self, next)
    }

    /// Runs a statement once, as a separate read committed transaction.
    ///
    /// # Errors
    /// [`DatabaseError::OutcomeUnknown`] if the connection broke, or did not answer in time.
    ///
    /// # Cancel safety
    /// The statement may or may not be committed.
    pub(crate) async fn run<'q>(
        &mut self,
        statement: impl Fn() -> Statement<'q>,
    ) -> Result<Vec<PgRow>, DatabaseError> {
        self.pool.check_standby().await?;
        let mut rows = self.send(statement()).await?;
        if rows.as_ref().is_err_and(is_from_read_only_server) {
            // Nothing was written, and a new connection may lead to the new primary.
            rows = self.send(statement()).await?;
        }
        committed(&self.pool, rows, statement).await
    }

    /// Sends a statement, and keeps the connection if it can be used again.
    async fn send(
        &mut self,
        statement: Statement<'_>,
    ) -> Result<Result<Vec<PgRow>, sqlx::Error>, DatabaseError> {
        let (mut connection, taken) = self.connection().await?;
        let rows = fetch_on(&self.pool, &mut connection, statement).await;
        match &rows {
            Err(error) if !is_usable_after(error) => self.pool.replace_connections_after(error),
            // sqlx only queues the rollback that ends its transaction. Until that is sent, this connection
            // would keep one of the pooler's sessions for itself.
            _ if self.pool.forgets_statements() => {
                let flushed = Box::pin(ping(connection)).await.ok();
                self.connection = flushed.map(|connection| (connection, taken, Instant::now()));
            }
            _ => self.connection = Some((connection, taken, Instant::now())),
        }
        Ok(rows)
    }

    /// Returns a living connection and when it was taken from the pool: the last one, or a new one.
    async fn connection(&mut self) -> Result<(PoolConnection<Postgres>, Instant), DatabaseError> {
        if let Some((connection, taken, used)) = self.connection.take()
            && self.pool.is_current(taken.elapsed())
        {
            if used.elapsed() < self.max_idle_without_ping {
                return Ok((connection, taken));
            }
            if let Ok(connection) = ping(connection).await {
                return Ok((connection, taken));
            }
        }
        let taken = Instant::now();
        Ok((acquire(&self.pool).await?, taken))
    }
}

/// sqlx returns connections to their pool in a task, so outside a Tokio runtime it would panic.
impl Drop for KeptConnection {
    fn drop(&mut self) {
        if let Some((connection, ..)) = self.connection.take()
            && Handle::try_current().is_err()
        {
            drop(connection.leak());
        }
    }
}
