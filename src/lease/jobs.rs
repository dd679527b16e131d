//! Work that runs under a lease: once in a period, or as the one leader.

use std::time::Duration;

use super::{AcquireOptions, Lease, Locks};
use crate::{
    database::DatabaseError,
    error::Error,
    fence::Outcome,
    name::{FenceName, NameError},
    retry::pauses,
};

/// Pauses of a candidate while the database or the lock service does not answer.
const FIRST_OUTAGE_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_OUTAGE_PAUSE: Duration = Duration::from_secs(5);

impl Locks {
    /// Runs the work, unless another client runs it now, or has begun to within `period`. Then it returns
    /// `None` at once. A run that fails is not repeated within its period either.
    ///
    /// The work is dropped if the lease is lost. The [history](Locks::history) keeps each run with its outcome.
    /// For another TTL or label, use [`Locks::acquire_once`] and [`Lease::finish`].
    ///
    /// # Errors
    /// That of the work; [`Error::LeaseLost`]; otherwise as [`Locks::acquire_once`].
    ///
    /// # Cancel safety
    /// Yes: the lease is released in the background, and the run counts as failed.
    pub async fn once<N, T, E>(
        &self,
        fence: N,
        period: Duration,
        work: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<Option<T>, E>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
        E: From<Error>,
    {
        let lease = match self.acquire_once(fence, period, AcquireOptions::default()).await {
            Err(Error::Held { .. }) => return Ok(None),
            lease => lease?,
        };
        lease.set_outcome(Outcome::FAILED);
        let result = lease.run(work(&lease)).await?;
        finish(lease, result.is_ok()).await;
        result.map(Some)
    }

    /// Waits for the fence, and runs the work as its one leader. Returns when the work does.
    ///
    /// If the lease is lost, the work is dropped, and this client waits for the fence again. The same happens
    /// if the work fails, and the lease cannot be renewed then. Tasks that the work has spawned are not
    /// dropped with it: give them [`Lease::cancelled`], or keep them in a `JoinSet`.
    ///
    /// A candidate outlasts an outage of the database or the lock service.
    ///
    /// For `tokio::spawn`, write the work as `async move |lease|`, and let it own what it uses, such as a
    /// clone of the pool. If it borrows, the compiler says that "`Send` is not general enough".
    ///
    /// # Errors
    /// That of the work, while it still holds the fence. Errors of [`Locks::acquire`] that are not temporary.
    ///
    /// # Cancel safety
    /// Yes: the lease is released in the background. To hand over at once at an exit, drop the future, and
    /// call [`wait_for_releases`](crate::wait_for_releases).
    pub async fn lead<N, T, E>(
        &self,
        fence: N,
        ttl: Duration,
        mut work: impl AsyncFnMut(&Lease) -> Result<T, E>,
    ) -> Result<T, E>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
        E: From<Error>,
    {
        let fence = fence.try_into().map_err(|error| Error::Name(error.into()))?;
        loop {
            let lease = self.acquire_despite_outages(&fence, ttl).await?;
            // A write may be refused before a renewal has noticed the loss.
            if let Ok(result) = lease.run(work(&lease)).await
                && (result.is_ok() || lease.renew().await.is_ok())
            {
                finish(lease, result.is_ok()).await;
                return result;
            }
            tracing::warn!(%fence, "leadership lost: waiting for the fence again");
        }
    }

    async fn acquire_despite_outages(&self, fence: &FenceName, ttl: Duration) -> Result<Lease, Error> {
        let mut pauses = pauses(FIRST_OUTAGE_PAUSE, LONGEST_OUTAGE_PAUSE);
        loop {
            match self.acquire(fence, ttl).await {
                Err(error) if is_temporary(&error) => {
                    tracing::warn!(%fence, %error, "acquisition failed, retrying");
                }
                acquired => return acquired,
            }
            tokio::time::sleep(pauses.next().unwrap_or(LONGEST_OUTAGE_PAUSE)).await;
        }
    }
}

/// Releases the lease of work that has ended. A failed release does not replace the result of the work.
async fn finish(lease: Lease, has_succeeded: bool) {
    let fence = lease.fence().clone();
    let outcome = if has_succeeded {
        Outcome::Succeeded
    } else {
        Outcome::FAILED
    };
    if let Err(error) = lease.finish(outcome).await {
        tracing::warn!(%fence, %error, "release failed, retrying in the background");
    }
}

/// An acquisition whose outcome is unknown is undone in the background, so it can be repeated, too.
fn is_temporary(error: &Error) -> bool {
    error.is_retryable() || matches!(error, Error::Database(DatabaseError::OutcomeUnknown(_)))
}
