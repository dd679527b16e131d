//! The half of a pool that transactions and rows may use. The other half stays free for reads of records and
//! for leases, even if transactions wait for locks.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::group_commit::MAX_IDLE_WITHOUT_PING;
use crate::database::{DatabaseError, kept_connection::KeptConnection, postgres::PrimaryPool};

/// How long a request waits for a connection.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests that wait for a connection, before more are refused.
const MAX_QUEUED_REQUESTS: usize = 1024;

pub(super) struct ConnectionShare {
    pool: PrimaryPool,
    connections: Semaphore,
    queue: Semaphore,
    /// Connections of earlier single statements. Each new permit takes one, so they are part of the share.
    kept: Mutex<Vec<KeptConnection>>,
}

/// The right to use one connection.
pub(super) struct ConnectionPermit<'a> {
    share: &'a ConnectionShare,
    kept: Option<KeptConnection>,
    _permits: [SemaphorePermit<'a>; 2],
}

impl ConnectionShare {
    pub(super) fn new(pool: PrimaryPool) -> Self {
        let connections = (pool.options().get_max_connections() as usize / 2).max(1);
        Self {
            pool,
            connections: Semaphore::new(connections),
            queue: Semaphore::new(connections + MAX_QUEUED_REQUESTS),
            kept: Mutex::default(),
        }
    }

    /// Waits for a permit.
    ///
    /// # Errors
    /// [`DatabaseError::Overloaded`] if too many requests wait, or for too long.
    pub(super) async fn acquire(&self) -> Result<ConnectionPermit<'_>, DatabaseError> {
        let queued = self.queue.try_acquire().map_err(|_| DatabaseError::Overloaded)?;
        let connection = tokio::time::timeout(ACQUIRE_TIMEOUT, self.connections.acquire()).await;
        let connection = connection.ok().and_then(Result::ok);
        Ok(ConnectionPermit {
            _permits: [queued, connection.ok_or(DatabaseError::Overloaded)?],
            kept: self.kept.lock().pop(),
            share: self,
        })
    }
}

impl ConnectionPermit<'_> {
    /// Returns a connection for single statements, which passes to the next permit.
    pub(super) fn kept_connection(&mut self) -> &mut KeptConnection {
        let new = || KeptConnection::new(self.share.pool.clone(), MAX_IDLE_WITHOUT_PING);
        self.kept.get_or_insert_with(new)
    }

    /// Returns the kept connection to the pool, so that the holder can take one for a transaction.
    pub(super) fn release_kept_connection(&mut self) {
        self.kept = None;
    }
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        self.share.kept.lock().extend(self.kept.take());
    }
}
