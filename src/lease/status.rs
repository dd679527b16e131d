//! The status of a fence. The lock service knows its own locks, and the fence's row knows the leases of all
//! other services.
//!
//! All code that displays a fence gets it from [`Locks::describe_fence`] or [`Locks::describe_fences`]. Both
//! take the same two steps: query the lock service, then count the waiters.

use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::timeout;

use super::Locks;
use crate::{
    error::{Error, LockHolder},
    fence::{Fence, Holding},
    lock::{LockStatus, RequestTimeout},
    types::name::{FenceName, NameError},
};

/// The timeout for querying the locks of a whole list of fences, and again for counting their waiters.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for reading the lengths of their queues beforehand.
const QUEUE_LENGTHS_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit on concurrent requests to the lock service for one list.
const MAX_STATUS_REQUESTS: usize = 32;

/// How long a status request waits for the database. After that, it reports only what the lock service knows.
const DATABASE_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the lookup of a holder may delay an [`Error::Held`].
const HOLDER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);

/// A fence, and the holder of its lock.
#[derive(Debug)]
pub struct DescribedFence {
    /// The fence's row, corrected by the response of the lock service.
    pub fence: Fence,
    /// The status of the lock, or `None` if the lock service did not respond.
    pub lock: Option<LockStatus>,
    /// Whether the holder has the lock, but no token of this database.
    pub holder_lacks_token: bool,
}

impl Locks {
    /// Returns the holder of a fence, or `None` if it is free or only reserved. The holder may change at any
    /// moment, so use the result for display, and not to decide whether to write.
    ///
    /// # Errors
    /// Returns the errors of [`Locks::status`].
    ///
    /// # Cancel safety
    /// This method only reads, so dropping the future leaves nothing behind.
    pub async fn holder<N>(&self, fence: N) -> Result<Option<LockHolder>, Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
    {
        Ok(self.status(fence).await?.holder)
    }

    /// Returns the holder of a fence, whichever lock service the holder uses. If your lock service reports
    /// the number of waiting clients, the status includes it. It never does if the database grants the
    /// leases. Both values may change at any moment.
    ///
    /// # Errors
    /// If the database grants the leases, this returns [`Error::Database`] when the database fails. With
    /// another lock service, it returns [`Error::LockServiceUnavailable`] or [`Error::LockServiceCorrupt`]
    /// when that service fails, and ignores a failure of the database.
    ///
    /// Returns [`Error::Name`] if `fence` is not a valid [`FenceName`].
    ///
    /// # Cancel safety
    /// This method only reads, so dropping the future leaves nothing behind.
    pub async fn status<N>(&self, fence: N) -> Result<LockStatus, Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
    {
        let fence = fence.try_into().map_err(Into::into)?;
        self.call(move |locks| async move { locks.read_status(&fence).await })
            .await
    }

    async fn read_status(&self, fence: &FenceName) -> Result<LockStatus, Error> {
        let Some(service) = &self.service else {
            let holder = self.fences.fence(fence).await?.and_then(|found| found.holder());
            return Ok(LockStatus {
                holder,
                waiting: None,
            });
        };
        let (status, found) = tokio::join!(
            service.status(fence, RequestTimeout::DEFAULT),
            timeout(DATABASE_STATUS_TIMEOUT, self.fences.fence(fence))
        );
        let mut status = status?;
        if let Ok(Ok(Some(found))) = found {
            status.holder = found.holder_outside(service.name()).or(status.holder);
        }
        Ok(status)
    }

    /// Returns up to `limit` leases of a fence, newest first, beginning with the current one.
    ///
    /// The history leaves out leases of less than a second that ended cleanly, unless they are jobs or
    /// replaced an expired one. It keeps the newest 100 leases for each kind of [`Ending`](crate::Ending),
    /// within an overall limit for all fences.
    ///
    /// # Errors
    /// Returns [`Error::Name`] if `fence` is invalid, and [`Error::Database`] if the database fails.
    ///
    /// # Cancel safety
    /// This method only reads, so dropping the future leaves nothing behind.
    pub async fn history<N>(&self, fence: N, limit: u32) -> Result<Vec<Holding>, Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
    {
        let fence = fence.try_into().map_err(Into::into)?;
        self.call(move |locks| async move { locks.fences.history(&fence, None, limit).await })
            .await
    }

    /// Adds the lock's status and the waiters to the fence's row, which the caller passes as `stored`.
    /// Returns `None` if the fence was never acquired and its lock is free.
    #[doc(hidden)]
    pub async fn describe_fence(
        &self,
        name: &FenceName,
        stored: Option<Fence>,
        lock_timeout: Duration,
    ) -> Option<DescribedFence> {
        let is_stored = stored.is_some();
        let mut fence = stored.unwrap_or_else(|| Fence::never_acquired(name.clone(), self.service_name()));
        let has_token = fence.is_held || fence.expires_in.is_some();
        let lock = timeout(lock_timeout, self.update_lock(&mut fence)).await;
        let lock = lock.ok().and_then(Result::ok);
        if !is_stored && lock.as_ref().is_some_and(|lock| lock.holder.is_none()) {
            return None;
        }
        self.add_waiters(std::slice::from_mut(&mut fence)).await;
        Some(DescribedFence {
            holder_lacks_token: fence.is_held && !has_token || fence.is_held_for_other_database,
            fence,
            lock,
        })
    }

    /// Like [`Locks::describe_fence`], for a list.
    #[doc(hidden)]
    pub async fn describe_fences(&self, fences: &mut [Fence]) {
        self.update_locks(fences).await;
        self.add_waiters(fences).await;
    }

    /// Finds out which of these fences still have their locks, and how many clients wait for those. Returns
    /// `false` if the lock service would need a request for each fence. If it does not respond, the fences
    /// stay unchanged.
    #[doc(hidden)]
    pub async fn update_queue_lengths(&self, fences: &mut [Fence]) -> bool {
        let Some(service) = &self.service else {
            return false;
        };
        let is_locked = |fence: &&mut Fence| fence.is_held && fence.holder_outside(service.name()).is_none();
        let locked: Vec<_> = fences.iter_mut().filter(is_locked).collect();
        let names: Vec<_> = locked.iter().map(|fence| fence.name.clone()).collect();
        let Ok(Ok(lengths)) = timeout(QUEUE_LENGTHS_TIMEOUT, service.queue_lengths(&names)).await else {
            return true;
        };
        let Some(lengths) = lengths else {
            return false;
        };
        for (fence, length) in locked.into_iter().zip(lengths) {
            fence.is_held = length > 0;
            fence.waiting = Some(length.saturating_sub(1));
        }
        true
    }

    /// Updates the holders of these fences, and their numbers of waiters, from the lock service. A fence
    /// stays unchanged if its row has no token or a lease of another service, or if there is no response.
    #[doc(hidden)]
    pub async fn update_locks(&self, fences: &mut [Fence]) {
        let Some(service) = &self.service else {
            return;
        };
        // Include leases that have expired according to the row. The holder may have renewed its lock, but
        // failed to extend the time in the row.
        let may_be_locked = |fence: &&mut Fence| {
            let has_token = fence.is_held || fence.service == service.name() && fence.expires_in.is_some();
            has_token && fence.holder_outside(service.name()).is_none()
        };
        let queried: Vec<_> = fences.iter_mut().filter(may_be_locked).collect();
        let update = stream::iter(queried).for_each_concurrent(MAX_STATUS_REQUESTS, |fence| async {
            let _ = self.update_lock(fence).await;
        });
        let _ = timeout(LIST_TIMEOUT, update).await;
    }

    /// Updates a fence from the lock service, which knows better than the database when its locks end.
    /// Returns the lock's status.
    async fn update_lock(&self, fence: &mut Fence) -> Result<LockStatus, Error> {
        let stored = LockStatus {
            holder: fence.holder(),
            waiting: None,
        };
        let Some(service) = &self.service else {
            return Ok(stored);
        };
        let lock = service.status(&fence.name, RequestTimeout::DEFAULT).await?;
        if fence.holder_outside(service.name()).is_some() {
            return Ok(stored);
        }
        if !fence.is_held && lock.holder.as_ref().is_some_and(|holder| !holder.is_external) {
            let theirs = service.holder_database(&fence.name).await?;
            let ours = self.fences.database_id().await.unwrap_or_default();
            fence.is_held_for_other_database = theirs.differs_from(&ours);
        }
        fence.update_lock(lock.holder.as_ref(), lock.waiting);
        Ok(lock)
    }

    /// Counts the waiters that the lock service does not know: those in the database, and in this process.
    async fn add_waiters(&self, fences: &mut [Fence]) {
        let waits_in_database = |fence: &&mut Fence| {
            // Clients wait for a scheduled run in the database, whichever service has granted its lease.
            let has_queue = if fence.service == self.fences.service_name() {
                fence.waiting.is_none()
            } else {
                fence.scheduled_for.is_some()
            };
            has_queue && (fence.is_held || fence.reserved_for.is_some())
        };
        let queued: Vec<_> = fences.iter_mut().filter(waits_in_database).collect();
        let names: Vec<_> = queued.iter().map(|fence| fence.name.as_str()).collect();
        if !names.is_empty()
            && let Ok(Ok(counts)) = timeout(LIST_TIMEOUT, self.fences.count_waiters(&names)).await
        {
            for (fence, count) in queued.into_iter().zip(counts) {
                if let Some(count) = count {
                    fence.waiting = Some(fence.waiting.unwrap_or(0) + count);
                }
            }
        }
        self.add_local_waiters(fences);
    }

    /// Adds the clients that wait in this process. The lock service has counted only the first of them, or
    /// none if it has no queue.
    #[doc(hidden)]
    pub fn add_local_waiters(&self, fences: &mut [Fence]) {
        for fence in fences {
            let local = self.queues.length(&fence.name) as u64;
            if local > 0 {
                fence.waiting = Some(local + fence.waiting.unwrap_or(0).saturating_sub(1));
            }
        }
    }

    /// Returns the names of the fences for which clients wait in this process.
    #[doc(hidden)]
    pub fn locally_awaited_fences(&self) -> Vec<String> {
        self.queues.fences()
    }

    /// Fails with [`Error::Held`] if a server shows a holder or a reservation, and with the server's own
    /// error if it does not respond.
    pub(super) async fn require_free(&self, fence: &FenceName, timeout: RequestTimeout) -> Result<(), Error> {
        let status = match &self.service {
            Some(service) => service.status(fence, timeout).await?,
            None => self.read_status(fence).await?,
        };
        match self.held_by(fence, status.holder).await {
            Error::Held { holder: None, .. } => Ok(()),
            held => Err(held),
        }
    }

    /// Returns the error for a fence that the database has just refused to grant.
    pub(super) async fn held_error(&self, fence: &FenceName) -> Error {
        let status = timeout(HOLDER_LOOKUP_TIMEOUT, self.read_status(fence)).await;
        let holder = status.ok().and_then(Result::ok).and_then(|status| status.holder);
        self.held_by(fence, holder).await
    }

    async fn held_by(&self, fence: &FenceName, holder: Option<LockHolder>) -> Error {
        let held = Error::Held {
            fence: fence.clone(),
            holder: holder.map(Box::new),
        };
        self.prefer_holder_conflict(fence, held).await
    }

    /// Returns the fence's [`Locks::holder_conflict`] if it has one, and otherwise `held`. The conflict tells
    /// the caller more, because it may outlast the lock.
    pub(super) async fn prefer_holder_conflict(&self, fence: &FenceName, held: Error) -> Error {
        match timeout(HOLDER_LOOKUP_TIMEOUT, self.read_holder_conflict(fence)).await {
            Ok(Ok(Some(conflict))) => conflict,
            _ => held,
        }
    }

    /// Reads the fence's row, and returns its [`Locks::holder_conflict`].
    pub(super) async fn read_holder_conflict(&self, fence: &FenceName) -> Result<Option<Error>, Error> {
        Ok(self
            .fences
            .fence(fence)
            .await?
            .and_then(|found| self.holder_conflict(&found)))
    }

    /// Returns [`Error::Held`] if the fence has a conflicting holder: a reservation, or an unexpired lease of
    /// another lock service. Either one denies the token even to a client that holds the lock.
    pub(super) fn holder_conflict(&self, found: &Fence) -> Option<Error> {
        let holder = found
            .reservation()
            .or_else(|| found.holder_outside(self.service_name()))?;
        Some(Error::Held {
            fence: found.name.clone(),
            holder: Some(Box::new(holder)),
        })
    }
}
