//! Undoes the lease of a job if none of a proxy's attempts has delivered it to the client.
//!
//! An attempt that ends with a 503 may have got the lease. The client does not know the proxy's nonce, so it
//! can neither repeat nor release that lease, and `once` would skip the job for its whole period. But the
//! gateway cannot simply release it: the proxy's retry may have delivered the same lease through another
//! gateway. So the database decides:
//!
//! - Before an attempt responds with the lease, it records its delivery.
//! - An attempt that fails cancels its own delivery. If none is left, it releases the lease as unused.
//! - After that, no delivery can be recorded for the nonce, because the release of its lock may still be on
//!   its way. A later attempt acquires the fence with a new nonce.
//!
//! There is no undo with SQLite, or if the gateway stops before it reaches the database again. A plain lease
//! is never undone, and stays until its TTL expires.

use std::{sync::Arc, time::Duration};

use fencegate::{
    AcquireOptions, Error, FenceName, Nonce, Skip, SkipReason,
    internal::{
        lease::{LeaseGrant, LeaseKind},
        lock::Attempt,
        runtime::{
            background_release::{self, UndoGuard},
            clock::Moment,
        },
    },
};
use uuid::Uuid;

use super::Gateway;

/// How many failed attempts a gateway undoes at a time. In an outage, it is the first ones that may have got
/// a lease.
pub(super) const MAX_UNDOS: usize = 256;

/// How long an undo waits for the database. It must end well before the database forgets a delivery, which
/// it does after 24 hours.
const MAX_OUTAGE: Duration = Duration::from_secs(12 * 3600);

/// The seconds between the further checks for a lease. The attempt's statement may reach the database late.
const LATE_CHECK_PAUSES: [u64; 6] = [1, 2, 4, 8, 16, 32];

/// One of the proxy's attempts.
#[derive(Clone)]
struct ProxyAttempt {
    gateway: Arc<Gateway>,
    fence: FenceName,
    nonce: Nonce,
    id: Uuid,
    /// How long its lease can keep the job from running.
    duration: Duration,
}

/// Acquires the lease of a job. `nonce` is the proxy's, which `options` has, too.
///
/// # Cancel safety
/// If the future is dropped, the attempt is undone in the background, as after an error.
pub(super) async fn acquire(
    gateway: &Arc<Gateway>,
    fence: &FenceName,
    kind: LeaseKind,
    options: AcquireOptions,
    nonce: Nonce,
) -> Result<Result<LeaseGrant, Skip>, Error> {
    let attempt = ProxyAttempt {
        gateway: gateway.clone(),
        fence: fence.clone(),
        nonce,
        id: Uuid::new_v4(),
        duration: kind.reservation().unwrap_or_default().max(options.ttl),
    };
    let (locks, undo) = (&gateway.locks, UndoGuard::new(attempt.clone().undo()));
    let timeout = gateway.lock_request_timeout();
    let acquire = |options| Box::pin(locks.acquire_grant_as(fence, kind, options, timeout));
    let mut acquired = acquire(options.clone()).await?;
    // The holder has left. It may have been an earlier attempt, whose undo has come in between.
    if matches!(&acquired, Err(skip) if skip.reason() == SkipReason::Running && skip.holder.is_none()) {
        let wait = Duration::ZERO;
        acquired = acquire(AcquireOptions {
            wait,
            ..options.clone()
        })
        .await?;
    }
    let grant = match acquired {
        Ok(grant) => grant,
        Err(skip) => {
            undo.disarm();
            return Ok(Err(skip));
        }
    };
    if locks
        .fences()
        .record_delivery(fence, &attempt.nonce, attempt.id)
        .await?
    {
        undo.disarm();
        return Ok(Ok(grant));
    }
    locks
        .release_unused(fence, &grant.token, &Attempt::exempt(timeout))
        .await?;
    undo.disarm();
    // Without a nonce, an acquisition undoes itself.
    acquire(AcquireOptions {
        nonce: None,
        ..options
    })
    .await
}

impl ProxyAttempt {
    async fn undo(self) {
        let Ok(permit) = self.gateway.job_undos.clone().try_acquire_owned() else {
            return;
        };
        if self.release_unless_delivered().await {
            return;
        }
        // A gateway that stops does not wait for this task.
        tokio::spawn(async move {
            let _permit = permit;
            for seconds in LATE_CHECK_PAUSES {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                if self.release_unless_delivered().await {
                    return;
                }
            }
        });
    }

    /// Returns `false` if the attempt has no lease so far, or another attempt may have delivered it.
    async fn release_unless_delivered(&self) -> bool {
        let (locks, fence) = (&self.gateway.locks, &self.fence);
        let give_up = Moment::now() + self.duration.min(MAX_OUTAGE);
        let cancel = || locks.fences().cancel_delivery(fence, &self.nonce, self.id);
        match background_release::retry(fence, give_up, cancel).await {
            Ok(None) => return false,
            Ok(Some(token)) => {
                let release = || async { locks.release_as(fence, &token, true).await.map(drop) };
                Box::pin(background_release::retry_until(fence, give_up, release)).await;
            }
            Err(error) => tracing::warn!(%fence, error, "failed request for a job not undone"),
        }
        true
    }
}
