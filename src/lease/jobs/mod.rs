//! Jobs: work that runs under a lease, for a scheduled time or once in a period.
//!
//! [`scheduled_run`] begins a run, [`skip`] says why one did not begin, and [`verdict`] ends it.

mod run_options;
mod scheduled_run;
mod skip;
mod verdict;

use std::{sync::atomic::Ordering, time::Duration};

pub use run_options::RunOptions;
pub use skip::{Skip, SkipReason};

use super::{
    AcquireOptions, Lease, LeaseKind, Locks,
    outages::{despite_outages, is_outage},
};
use crate::{
    error::Error,
    fence::{Outcome, ScheduledTime, ScheduledTimeError},
    runtime::{
        background_release::{self, UndoGuard},
        clock::Moment,
    },
    types::{
        name::{FenceName, NameError},
        token::Nonce,
    },
};

/// How long a job waits for a server that restarts.
const MAX_JOB_OUTAGE: Duration = Duration::from_secs(30);

/// The result of [`Locks::once_for`]: either the work ran in this call, or the run was skipped.
#[derive(Debug, Clone)]
#[must_use = "the job may have been skipped"]
pub enum Run<T> {
    /// The work ran in this call, and returned this value.
    Ran(T),
    /// The work was not called. The [`Skip`] says why.
    Skipped(Skip),
}

impl Locks {
    /// Runs a job for a scheduled time, and stores its success in the database.
    ///
    /// The run is skipped if another client holds the fence, or if a run for this time or a later one has
    /// succeeded. So you can retry a run that has failed, or catch up on one that was missed, until a later
    /// time has succeeded. After that, you need [`RunOptions::backfill`].
    ///
    /// ```no_run
    /// # async fn example(locks: fencegate::Locks) -> Result<(), fencegate::Error> {
    /// let work = async |_: &fencegate::Lease| Ok::<_, fencegate::Error>(());
    /// if let fencegate::Run::Skipped(skip) = locks.once_for("nightly", "2026-12-26", work).await? {
    ///     println!("{skip}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If the process dies between the job's last commit and its release, the time is still due, and the next
    /// call runs the job again. [`RunOptions::exactly_once`] prevents that.
    ///
    /// If a server is unavailable, this retries for up to 30 seconds. The work is dropped if the lease is
    /// lost before [`Lease::complete`] has committed. [`Locks::once_for_with`] takes options.
    ///
    /// # Errors
    /// Before the work starts, this returns the errors of [`Locks::acquire_once_for`]. Afterwards it returns
    /// those of [`Lease::run_job`], which include the work's own error. A skipped run is not an error.
    ///
    /// # Cancel safety
    /// If you drop the future, the work is dropped, and the lease is released in the background. A run whose
    /// work had not returned counts as failed, unless [`Lease::complete`] has committed.
    pub async fn once_for<T, E: From<Error>>(
        &self,
        fence: impl TryInto<FenceName, Error: Into<NameError>>,
        time: impl TryInto<ScheduledTime, Error: Into<ScheduledTimeError>>,
        work: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<Run<T>, E> {
        self.once_for_with(fence, time, RunOptions::new(), work).await
    }

    /// Like [`Locks::once_for`], with options: to run exactly once, to catch up on an earlier time, or to
    /// wait for another client's run.
    ///
    /// # Errors
    /// Returns the errors of [`Locks::once_for`]. If you have set [`RunOptions::wait`], and the fence is
    /// still held when the wait ends, this returns [`Error::Held`] instead of a skip, so that a task queue
    /// retries the job.
    ///
    /// # Cancel safety
    /// Dropping the future has the same effect as for [`Locks::once_for`].
    pub async fn once_for_with<T, E: From<Error>>(
        &self,
        fence: impl TryInto<FenceName, Error: Into<NameError>>,
        time: impl TryInto<ScheduledTime, Error: Into<ScheduledTimeError>>,
        options: RunOptions,
        work: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<Run<T>, E> {
        let fence = fence.try_into().map_err(|error| Error::Name(error.into()))?;
        let time = time.try_into().map_err(|error| Error::from(error.into()))?;
        let waits = !options.lease.wait.is_zero();
        let lease = options.lease.clone();
        let acquire = |lease| self.acquire_once_for(fence.clone(), time, RunOptions { lease, ..options });
        // Boxed, or the caller's future is nested too deeply for the compiler's default recursion limit.
        match Box::pin(self.acquire_for_job(&fence, lease, MAX_JOB_OUTAGE, acquire)).await? {
            Ok(lease) => Box::pin(lease.run_job(work)).await.map(Run::Ran),
            Err(skip) if waits && skip.reason == SkipReason::Running => {
                let holder = skip.holder;
                Err(Error::Held { fence, holder }.into())
            }
            Err(skip) => {
                skip.log(&fence);
                Ok(Run::Skipped(skip))
            }
        }
    }

    /// Runs a job at most once in each `period`, and returns the work's result in `Some`.
    ///
    /// Returns `None` at once if another client is running the job, or if a run has begun within the last
    /// `period`. [`Locks::skip_reason`] then says why. A run that fails is not retried within its period
    /// either, and a skip after it is logged as a warning.
    ///
    /// If a server is unavailable, this retries for up to 30 seconds, or for `period` if that is shorter. The
    /// work is dropped if the lease is lost. For another TTL or label, use [`AcquireOptions::once`] and
    /// [`Lease::run_job`].
    ///
    /// # Errors
    /// Before the work starts, this returns the errors of [`Locks::acquire_with`], except for
    /// [`Error::Held`]. It returns [`Error::HeldByCaller`] if the caller already works under this fence,
    /// and [`Error::Option`] if an enclosing `fencegate run` holds the fence without enforcing the period.
    /// Afterwards it returns the errors of [`Lease::run_job`], which include the work's own error.
    ///
    /// # Cancel safety
    /// If you drop the future while the work runs, the work is dropped, and the lease is released in the
    /// background. The run counts as failed, and the fence stays reserved for the rest of the period.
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
        let fence = fence.try_into().map_err(|error| Error::Name(error.into()))?;
        let acquire = |options| self.start_lease(fence.clone(), options, LeaseKind::Once(period));
        match self
            .acquire_for_job(
                &fence,
                AcquireOptions::default(),
                period.min(MAX_JOB_OUTAGE),
                acquire,
            )
            .await
        {
            Err(Error::Held { .. }) => {
                if let Ok(skip) = self.skip_reason(&fence).await {
                    skip.log(&fence);
                }
                Ok(None)
            }
            lease => Box::pin(lease?.run_job(work)).await.map(Some),
        }
    }

    /// Retries an acquisition during an outage. All attempts have the same nonce. Otherwise a request whose
    /// response was lost would look like another client's run.
    async fn acquire_for_job<T, F: Future<Output = Result<T, Error>>>(
        &self,
        fence: &FenceName,
        options: AcquireOptions,
        max_outage: Duration,
        acquire: impl Fn(AcquireOptions) -> F,
    ) -> Result<T, Error> {
        Box::pin(self.require_not_held_by_caller(fence)).await?;
        let (give_up, max_outage) = (Moment::now() + options.wait, max_outage.max(options.wait));
        let options = AcquireOptions {
            wait: Duration::ZERO,
            nonce: options.nonce.clone().or_else(|| Some(Nonce::random())),
            ..options
        };
        let attempt = || {
            acquire(AcquireOptions {
                wait: give_up.remaining(),
                ..options.clone()
            })
        };
        let undo = UndoGuard::new(self.clone().abandon(fence.clone(), options.clone()));
        let acquired = despite_outages(fence, max_outage, attempt).await;
        if !acquired.as_ref().is_err_and(is_outage) {
            undo.disarm();
        }
        acquired
    }

    /// Repeats the request with this nonce, and releases the lease that it gets. So a free fence is held for
    /// a moment.
    async fn abandon(self, fence: FenceName, options: AcquireOptions) {
        let release = || {
            let (fence, options) = (fence.clone(), options.clone());
            self.call(
                move |locks| async move { locks.undo_acquisition(&fence, LeaseKind::Plain, &options).await },
            )
        };
        background_release::retry_until(&fence, Moment::now() + options.ttl, release).await;
    }
}

impl Lease {
    /// Runs the work of a job, releases the lease with the job's outcome, and returns the work's result.
    ///
    /// `Ok` means that the database has stored the success, with one exception. If a server is unavailable at
    /// the end, this retries for up to 30 seconds. After that, a run without a scheduled time only logs a
    /// warning, and returns the result of its work.
    ///
    /// If the lease is lost, the work is dropped. But once [`Lease::complete`] has committed, a loss only
    /// causes further writes to be refused. The work then continues, up to the limit of
    /// [`Lease::set_max_hold`].
    ///
    /// # Errors
    /// - The work's own error. It does not undo a [`Lease::complete`] that has committed.
    /// - [`Error::LeaseLost`] if the lease was lost before the run had succeeded, or if a completed run
    ///   exceeds the limit of [`Lease::set_max_hold`].
    /// - [`Error::TransactionLeftOpen`] if the work has left a write uncommitted.
    /// - [`Error::NotCompleted`] if a scheduled run needed [`Lease::complete`], and that has not committed.
    /// - [`Error::VerdictUnknown`] if the database could not be asked whether a scheduled run has succeeded.
    ///
    /// # Cancel safety
    /// If you drop the future, the work is dropped, and the lease is released in the background. A run whose
    /// work had not returned counts as failed, unless [`Lease::complete`] has committed.
    pub async fn run_job<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<T, E> {
        self.set_outcome(Outcome::FAILED);
        let mut work = Box::pin(work(&self));
        let Ok(result) = self.run_work(work.as_mut()).await else {
            if !self.renewed.has_called_complete.load(Ordering::Relaxed) {
                return Err(Error::LeaseLost.into());
            }
            // A completed run goes on to its end, because no other client will do the rest of its work.
            self.end_lost_run().await?;
            let rest = tokio::time::timeout(self.remaining_hold(), work).await;
            return rest.map_err(|_| Error::LeaseLost)?;
        };
        if self.is_lost() {
            self.end_lost_run().await?;
        } else if let Err(error) = self.finish_run(outcome_of(&result)).await {
            if result.is_ok() {
                return Err(error.into());
            }
            warn_of_failed_release(self.fence(), &error);
        }
        result
    }

    /// Ends a run whose work may have stopped early because of a loss. Fails unless the run was completed.
    async fn end_lost_run(&self) -> Result<(), Error> {
        if !self.is_scheduled_run() {
            return Err(Error::LeaseLost);
        }
        let verdict = self.end_run(Outcome::FAILED, MAX_JOB_OUTAGE).await?;
        verdict.require_success(self.fence())
    }
}

pub(super) fn outcome_of<T, E>(result: &Result<T, E>) -> Outcome {
    match result {
        Ok(_) => Outcome::Succeeded,
        Err(_) => Outcome::FAILED,
    }
}

/// Only logs a failed release, so that its error does not replace the result of the work.
pub(super) fn warn_of_failed_release(fence: &FenceName, error: &Error) {
    tracing::warn!(%fence, %error, "release failed, retrying in the background");
}
