//! Leader election: a loop around a lease.

use std::{sync::atomic::Ordering, time::Duration};

use super::{
    Lease, Locks,
    jobs::{outcome_of, warn_of_failed_release},
    locks::UNLIMITED_WAIT,
    outages::despite_outages,
};
use crate::{
    error::Error,
    fence::Outcome,
    types::name::{FenceName, NameError},
};

/// Keeps work that fails at once, for as long as an outage lasts, from running in a tight loop.
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(100);

impl Locks {
    /// Leader election: waits for the fence, and runs `work` while this client holds it. When the work
    /// returns, this releases the lease, and returns the work's result.
    ///
    /// ```no_run
    /// # async fn schedule(_: &fencegate::GuardedPool) -> Result<(), fencegate::Error> { Ok(()) }
    /// # async fn example(locks: fencegate::Locks, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    /// let work = async move |lease: &fencegate::Lease| schedule(&lease.guard(&pool)).await;
    /// locks.lead("scheduler", std::time::Duration::from_secs(10), work).await
    /// # }
    /// ```
    ///
    /// If the lease is lost, the work is dropped. This client then campaigns again, and calls `work` again
    /// once it is re-elected. If the loss is noticed only when the work has returned, even an `Ok` is
    /// discarded. The client also campaigns again if the work fails in one of these situations:
    ///
    /// - The lease cannot be renewed.
    /// - The Postgres server has become a standby, or rejects the login.
    /// - A guarded or fenced connection has broken, and the work has not begun another transaction since.
    ///
    /// Tasks that the work has spawned are not dropped with it. Give them [`Lease::cancelled`], or keep them
    /// in a `JoinSet`.
    ///
    /// A candidate keeps retrying during an outage of the database or the lock service. Statements that
    /// outlive the work get one second to finish, and then the release terminates their sessions.
    ///
    /// For `tokio::spawn`, write the work as `async move |lease|`, and let it own what it uses, such as a
    /// clone of the pool. If it borrows, the compiler says that "`Send` is not general enough".
    ///
    /// # Errors
    /// - The work's own error, if the work fails while this client still holds the fence.
    /// - The errors of [`Locks::acquire`] that are not temporary, such as [`Error::Name`] and
    ///   [`Error::Option`].
    /// - [`Error::TransactionLeftOpen`] if the work returns `Ok`, but a guarded transaction has changed rows
    ///   and is still open.
    ///
    /// # Cancel safety
    /// If you drop the future, the work is dropped, and the lease is released in the background. To hand over
    /// at once when your application exits, drop the future, and await
    /// [`wait_for_releases`](crate::wait_for_releases).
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
            let lease = despite_outages(&fence, UNLIMITED_WAIT, || self.acquire(&fence, ttl)).await?;
            lease.renewed.abandons_statements.store(true, Ordering::Relaxed);
            // Boxed, so that the futures around it do not add to its depth, which the compiler limits.
            let term = Box::pin(work(&lease));
            #[cfg(feature = "postgres-base")]
            let term = lease.watch_pools(term);
            match lease.run_unbroken(term).await {
                Ok(Err(_)) if lease.is_cut_off().await => lease.set_outcome(Outcome::FAILED),
                Ok(Ok(_)) if lease.renew().await.is_err_and(|error| error.needs_new_lease()) => {}
                Ok(result) => return lease.end_last_term(result).await,
                Err(_) => {}
            }
            tracing::warn!(%fence, "leadership lost: waiting for the fence again");
            drop(lease);
            tokio::time::sleep(CAMPAIGN_PAUSE).await;
        }
    }
}

impl Lease {
    /// Like [`Lease::run`], but also fails if the lease is lost when the work returns. The work may have
    /// noticed the loss itself, and stopped early.
    async fn run_unbroken<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        let output = self.run_work(work).await?;
        if self.is_lost() {
            Err(Error::LeaseLost)
        } else {
            Ok(output)
        }
    }

    /// Releases the lease, and returns the result of `lead`. It is normal for a leader to abort its tasks
    /// when the work ends. So a success becomes an error only if the application still has a write open.
    async fn end_last_term<T, E: From<Error>>(self, result: Result<T, E>) -> Result<T, E> {
        let renewed = self.renewed.clone();
        if let Err(error) = self.finish(outcome_of(&result)).await {
            warn_of_failed_release(&renewed.fence, &error);
        }
        if result.is_ok() && !renewed.uncommitted_writes.is_empty() {
            return Err(Error::TransactionLeftOpen(renewed.fence.clone()).into());
        }
        result
    }

    /// Returns whether an outage or the loss of the lease may be why the work has failed. A write may be
    /// refused before a renewal has noticed the loss.
    ///
    /// A fenced pool that has just discarded a connection counts as an outage, even if the cause was
    /// `max_lifetime` or `after_release`. A connection that breaks in another task may be missed.
    async fn is_cut_off(&self) -> bool {
        let outage_at = *self.renewed.outage_at.lock();
        let entered_at = *self.renewed.work_entered_at.lock();
        if outage_at.is_some_and(|outage_at| outage_at >= entered_at) {
            return true;
        }
        #[cfg(feature = "postgres-base")]
        if let Some(pool) = self.provider().fences.postgres_pool()
            && Box::pin(pool.is_suspended()).await
        {
            return true;
        }
        self.renew().await.is_err()
    }
}
