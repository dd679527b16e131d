//! Ends a lease without its token, for operators.

use super::{Locks, label::default_label};
use crate::{
    database::QueueDeadline,
    error::Error,
    fence::{Ending, Fence, ForceOptions},
    lock::RequestTimeout,
    types::name::{FenceName, NameError},
};

/// No token has this number, so a forced release with it ends no lease.
const IMPOSSIBLE_NUMBER: i64 = -1;

/// The services whose locks a forced release can delete, if it is connected to them.
const LOCK_SERVICES: [&str; 4] = ["etcd", "zookeeper", "redis", "redlock"];

/// The result of a forced release.
#[derive(Debug)]
pub struct ForcedRelease {
    /// Whether the fence had no token, no lock and no reservation that the call may end, so that nothing was
    /// released.
    pub was_free: bool,
    /// The other lock service in which the holder's lock may remain.
    pub other_service: Option<String>,
}

impl Locks {
    /// Ends the lease of a fence without its token, for example because the holder hangs. This also ends a
    /// reservation by [`Locks::once`].
    ///
    /// The holder notices the loss when it next writes or renews. Waiting clients keep their positions in the
    /// queue. The history records that this process forced the release, and the reason.
    ///
    /// If the holder uses another lock service, its token can no longer write, but its lock stays in that
    /// service until it is released or expires. A lock whose holder uses another database is not deleted.
    ///
    /// # Errors
    /// - [`Error::Name`] if `fence` is not a valid [`FenceName`].
    /// - [`Error::ExternalLock`] if the lock was acquired without fencegate.
    /// - [`Error::Database`] if the database fails.
    /// - [`Error::LockServiceUnavailable`] or [`Error::LockServiceCorrupt`] if the lock service fails.
    ///
    /// # Cancel safety
    /// If you drop the future, the lease may or may not be released, or only its lock may be gone. Call this
    /// method again.
    pub async fn force_release<N>(&self, fence: N, reason: Option<&str>) -> Result<(), Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
    {
        let fence = fence.try_into().map_err(Into::into)?;
        let options = ForceOptions {
            by: default_label(),
            reason: reason.map(str::to_owned),
            lease_only: false,
        };
        if let Some(service) = self.force_release_as(&fence, None, options).await?.other_service {
            tracing::warn!(%fence, service, "lease ended by force, but its lock may remain in another service");
        }
        Ok(())
    }

    /// Like [`Locks::force_release`], for another client. Returns what the release has found.
    ///
    /// # Errors
    /// Also returns [`Error::LeaseLost`] if the fence's token does not have the `expected` number.
    #[doc(hidden)]
    pub async fn force_release_as(
        &self,
        fence: &FenceName,
        expected: Option<i64>,
        mut options: ForceOptions,
    ) -> Result<ForcedRelease, Error> {
        options.reason = ForceOptions::shorten_reason(options.reason.as_deref());
        let fence = fence.clone();
        self.call(move |locks| async move {
            let found = locks.fences.fence(&fence).await?;
            let was_reserved = found.as_ref().is_some_and(|found| found.reserved_for.is_some());
            // If the intended lease ends by itself meanwhile, the call must still forget no success.
            let is_for_lease = expected.is_some() || found.as_ref().is_some_and(|found| found.is_held);
            options.lease_only |= is_for_lease && !was_reserved;
            let other_service = locks.other_service_with_lock(&fence, found).await?;
            let was_held = locks.end_by_force(&fence, expected, &options).await?;
            Ok(ForcedRelease {
                was_free: !was_held && (options.lease_only || !was_reserved),
                other_service,
            })
        })
        .await
    }

    /// Returns whether the fence had a token or a lock.
    async fn end_by_force(
        &self,
        fence: &FenceName,
        expected: Option<i64>,
        options: &ForceOptions,
    ) -> Result<bool, Error> {
        let was_held = if let Some(service) = &self.service {
            let number = self.fences.state(fence, QueueDeadline::NONE).await?.number;
            if expected.is_some_and(|expected| expected != number) {
                return Err(Error::LeaseLost);
            }
            let had_lock = match service.status(fence, RequestTimeout::DEFAULT).await {
                Ok(status) => status.holder.is_some(),
                // An operator must be able to delete a lock that cannot be read.
                Err(Error::LockServiceCorrupt { .. }) => true,
                Err(error) => return Err(error),
            };
            // If the database denies forced releases, it must do so while the holder still has its lock.
            self.fences
                .force_release(fence, Some(IMPOSSIBLE_NUMBER), options)
                .await?;
            // Delete the lock first. An acquisition that is under way then fails, because the fence's
            // generation changes afterwards. If the next holder has acquired the fence by then, it keeps the
            // fence.
            service
                .force_release(fence, &self.fences.database_id().await?)
                .await?;
            self.fences.force_release(fence, Some(number), options).await? || had_lock
        } else {
            let had_token = self.fences.force_release(fence, expected, options).await?;
            if !had_token
                && let Some(expected) = expected
                && self.fences.state(fence, QueueDeadline::NONE).await?.number != expected
            {
                return Err(Error::LeaseLost);
            }
            had_token
        };
        self.queues.released(fence);
        Ok(was_held)
    }

    /// Returns the lock service of the fence's last holder, if that is not ours and may still have the lock.
    async fn other_service_with_lock(
        &self,
        fence: &FenceName,
        found: Option<Fence>,
    ) -> Result<Option<String>, Error> {
        let Some(found) = found else {
            return Ok(None);
        };
        let service = if found.is_held {
            Some(found.service)
        } else {
            // An earlier forced release may have left the lock, too. A failure to read the history must not
            // keep an operator from freeing the fence.
            let last = self
                .fences
                .history(fence, None, 1)
                .await
                .unwrap_or_default()
                .pop();
            last.filter(|last| last.number == found.number && last.ending == Ending::Forced)
                .map(|last| last.service)
        };
        Ok(service
            .filter(|service| service != self.service_name() && LOCK_SERVICES.contains(&service.as_str())))
    }
}
