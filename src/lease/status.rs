//! Who holds a fence. The lock service knows its own locks, and the fence's row the leases of all others.

use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::timeout;

use super::{Locks, locks::DATABASE_RENEWAL_TIMEOUT};
use crate::{
    error::{Error, LockHolder},
    fence::{Fence, Holding},
    lock::LockStatus,
    name::{FenceName, NameError},
};

/// How long the lock service has to answer about a list of fences, and about how many it is asked at once.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_STATUS_REQUESTS: usize = 32;

/// How long a status waits for the database. While that is down, the answer of the lock service counts.
const DATABASE_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

impl Locks {
    /// Returns the holder of a fence, or `None` if it is free. The holder may change at any moment, so use the
    /// result for display, and not to decide whether to write.
    ///
    /// # Errors
    /// [`Error::Name`] for an invalid name; otherwise as the lock service fails.
    pub async fn holder<N>(&self, fence: N) -> Result<Option<LockHolder>, Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
    {
        let fence = fence.try_into().map_err(Into::into)?;
        Ok(self.status(&fence).await?.holder)
    }

    /// Returns the holder of a fence, whichever lock service it uses, and the number of waiting clients.
    /// Either may have changed when the answer arrives.
    ///
    /// # Errors
    /// As the lock service fails.
    pub async fn status(&self, fence: &FenceName) -> Result<LockStatus, Error> {
        let fence = fence.clone();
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
            service.status(fence),
            timeout(DATABASE_STATUS_TIMEOUT, self.fences.fence(fence))
        );
        let mut status = status?;
        if let Ok(Ok(Some(found))) = found {
            status.holder = found.holder_outside(service.name()).or(status.holder);
        }
        Ok(status)
    }

    /// Returns up to `limit` leases of a fence, newest first, beginning with the present one.
    ///
    /// The history leaves out leases of less than a second that ended cleanly, unless they are jobs or
    /// replaced an expired one. It keeps the newest 100 leases for each way to end.
    ///
    /// # Errors
    /// As the database fails.
    pub async fn history(&self, fence: &FenceName, limit: u32) -> Result<Vec<Holding>, Error> {
        let fence = fence.clone();
        self.call(move |locks| async move { locks.fences.history(&fence, None, limit).await })
            .await
    }

    /// Updates the holders of these fences, and the numbers of waiting clients, by the answers of the lock
    /// service. It knows better than the database when its locks end. Without an answer, a fence stays as it is.
    #[doc(hidden)]
    pub async fn update_locks(&self, fences: &mut [Fence]) {
        let Some(service) = &self.service else {
            return;
        };
        // Also after the time in the row: its holder may have failed to extend it.
        let may_be_locked = |fence: &&mut Fence| {
            let has_token = fence.is_held || fence.service == service.name() && fence.expires_in.is_some();
            has_token && fence.holder_outside(service.name()).is_none()
        };
        let asked: Vec<_> = fences.iter_mut().filter(may_be_locked).collect();
        let update = stream::iter(asked).for_each_concurrent(MAX_STATUS_REQUESTS, |fence| async {
            if let Ok(lock) = service.status(&fence.name).await {
                fence.update_lock(lock.holder.as_ref(), lock.waiting);
            }
        });
        let _ = timeout(LIST_TIMEOUT, update).await;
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

    /// The error for a fence that another client holds or has reserved.
    pub(super) async fn held(&self, fence: &FenceName) -> Error {
        let holder = match &self.service {
            Some(service) => timeout(DATABASE_RENEWAL_TIMEOUT, service.status(fence)).await,
            None => timeout(DATABASE_RENEWAL_TIMEOUT, self.read_status(fence)).await,
        };
        let holder = holder.ok().and_then(Result::ok).and_then(|status| status.holder);
        let held = Error::Held {
            fence: fence.clone(),
            holder: holder.map(Box::new),
        };
        self.unless_obstacle(fence, held).await
    }

    /// Returns the error for an obstacle instead of this one, if there is one: it may outlast the lock.
    pub(super) async fn unless_obstacle(&self, fence: &FenceName, held: Error) -> Error {
        match timeout(DATABASE_RENEWAL_TIMEOUT, self.obstacle(fence)).await {
            Ok(Ok(Some(obstacle))) => obstacle,
            _ => held,
        }
    }

    /// Reads the fence, and returns [`Locks::obstacle_in`] it.
    pub(super) async fn obstacle(&self, fence: &FenceName) -> Result<Option<Error>, Error> {
        Ok(self
            .fences
            .fence(fence)
            .await?
            .and_then(|found| self.obstacle_in(&found)))
    }

    /// Returns the error for what keeps even the holder of the lock from the fence: a reservation, or a living
    /// lease of another service.
    pub(super) fn obstacle_in(&self, found: &Fence) -> Option<Error> {
        let holder = found
            .reservation()
            .or_else(|| found.holder_outside(self.service_name()))?;
        Some(Error::Held {
            fence: found.name.clone(),
            holder: Some(Box::new(holder)),
        })
    }
}
