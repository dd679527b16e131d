//! Work that runs under a lease: for a scheduled time, once in a period, or as the one leader.

use std::{pin::pin, sync::atomic::Ordering, time::Duration};

use super::{
    AcquireOptions, Lease, LeaseKind, Locks, RunOptions, Skip, SkipReason, StoredSuccess,
    locks::UNLIMITED_WAIT,
};
use crate::{
    background_release::{self, UndoGuard},
    clock::Moment,
    database::DatabaseError,
    error::Error,
    fence::{Outcome, ScheduledTime, ScheduledTimeError},
    name::{FenceName, NameError},
    retry::pauses,
    token::Nonce,
};

/// Pauses while the database or the lock service does not answer.
const FIRST_OUTAGE_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// How long a job waits for a server that restarts.
const MAX_JOB_OUTAGE: Duration = Duration::from_secs(30);

/// The result of [`Locks::once_for`].
#[derive(Debug, Clone)]
pub enum Run<T> {
    /// The work ran here, and returned this.
    Ran(T),
    /// The work did not run here.
    Skipped(Skip),
}

impl Locks {
    /// Runs the work for a scheduled time, unless another client holds the fence, or a run for this time or a
    /// later one has succeeded. So a run that failed can be repeated, and a missed one caught up.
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
    /// The release stores the time. A run that dies between its last commit and its release is repeated, unless
    /// it has called [`Lease::complete`] in that transaction.
    ///
    /// It waits up to 30 seconds for a server that does not answer. The work is dropped if the lease is lost
    /// before it has completed the run. [`Locks::once_for_with`] has options.
    ///
    /// # Errors
    /// That of the work; [`Error::LeaseLost`]; [`Error::NotCompleted`]; otherwise as
    /// [`Locks::acquire_once_for`].
    ///
    /// # Cancel safety
    /// Yes: the lease is released in the background, and the run counts as failed.
    pub async fn once_for<T, E: From<Error>>(
        &self,
        fence: impl TryInto<FenceName, Error: Into<NameError>>,
        time: impl TryInto<ScheduledTime, Error: Into<ScheduledTimeError>>,
        work: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<Run<T>, E> {
        self.once_for_with(fence, time, RunOptions::new(), work).await
    }

    /// Like [`Locks::once_for`], with options: to catch up on an earlier time, or to wait for a run elsewhere.
    ///
    /// # Errors
    /// As [`Locks::once_for`]. [`Error::Held`] if the fence is still held after a wait, so that a task queue
    /// retries the job.
    ///
    /// # Cancel safety
    /// As [`Locks::once_for`].
    pub async fn once_for_with<T, E: From<Error>>(
        &self,
        fence: impl TryInto<FenceName, Error: Into<NameError>>,
        time: impl TryInto<ScheduledTime, Error: Into<ScheduledTimeError>>,
        options: RunOptions,
        work: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<Run<T>, E> {
        let fence = fence.try_into().map_err(|error| Error::Name(error.into()))?;
        let time = time.try_into().map_err(|error| Error::from(error.into()))?;
        let (RunOptions { lease, backfill }, waits) = (options.clone(), !options.lease.wait.is_zero());
        let acquire = |lease| self.acquire_once_for_with(fence.clone(), time, RunOptions { lease, backfill });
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

    /// Runs the work, unless another client runs it now, or has begun to within `period`. Then it returns
    /// `None` at once, and [`Locks::skip_reason`] says why. A run that fails is not repeated within its period
    /// either, and a skip after it is logged as a warning.
    ///
    /// It waits up to 30 seconds for a server that does not answer, and at most `period`. The work is dropped
    /// if the lease is lost. For another TTL or label, use [`Locks::acquire_once`] and [`Lease::run_job`].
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
            lease => lease?.run_job(work).await.map(Some),
        }
    }

    /// Waits for the fence, and runs the work as its one leader. Returns when the work does.
    ///
    /// If the lease is lost, the work is dropped, and this client waits for the fence again. The same happens
    /// if the work fails after a guarded connection has, or while the lease cannot be renewed. Tasks that the
    /// work has spawned are not dropped with it: give them [`Lease::cancelled`], or keep them in a `JoinSet`.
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
            let lease = despite_outages(&fence, UNLIMITED_WAIT, || self.acquire(&fence, ttl)).await?;
            match lease.run_unbroken(work(&lease)).await {
                Ok(Err(_)) if lease.is_cut_off().await => lease.set_outcome(Outcome::FAILED),
                Ok(result) => {
                    if let Err(error) = lease.finish(outcome_of(&result)).await {
                        warn_of_failed_release(&fence, &error);
                    }
                    return result;
                }
                Err(_) => {}
            }
            tracing::warn!(%fence, "leadership lost: waiting for the fence again");
        }
    }

    /// Repeats an acquisition during an outage. All attempts have one nonce: otherwise the request whose answer
    /// was lost would look like another client's run.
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

    /// Releases the fence if a request with this nonce has acquired it.
    async fn abandon(self, fence: FenceName, options: AcquireOptions) {
        let release = || {
            let (fence, options) = (fence.clone(), options.clone());
            self.call(move |locks| async move {
                match locks.acquire_grant(&fence, options).await {
                    Err(Error::Held { .. }) => Ok(()),
                    grant => locks.release_as(&fence, &grant?.token, true).await.map(drop),
                }
            })
        };
        background_release::retry_until(&fence, Moment::now() + options.ttl, release).await;
    }
}

impl Lease {
    /// Runs the work of a job, and releases the lease with its outcome. The job has succeeded if the work
    /// returns `Ok` while the lease is held, and no transaction that it leaves open is rolled back. The
    /// release of a success waits up to 30 seconds for a server that does not answer.
    ///
    /// # Errors
    /// That of the work. [`Error::LeaseLost`] if the lease was lost: then the work is dropped. The same error
    /// if the success of a scheduled run was not stored, for example after a failover.
    /// [`Error::NotCompleted`] if the work called [`Lease::complete`], and the database lacks that commit.
    /// After that commit, a loss only refuses further writes, and the work goes on, within its
    /// [`Lease::set_max_hold`].
    ///
    /// # Cancel safety
    /// Yes: the lease is released in the background, and the run counts as failed.
    pub async fn run_job<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<T, E> {
        self.set_outcome(Outcome::FAILED);
        let result = self.run_job_work(work(&self)).await?;
        let (renewed, is_lost) = (self.renewed.clone(), self.is_lost());
        let outcome = if is_lost {
            Outcome::FAILED
        } else {
            outcome_of(&result)
        };
        let is_stored = || renewed.stored_success.get().and_then(StoredSuccess::get);
        if is_lost && renewed.stored_success.get().is_none() {
            return Err(Error::LeaseLost.into());
        }
        if let Err(error) = self.finish(outcome).await
            && is_stored().is_none()
        {
            warn_of_failed_release(&renewed.fence, &error);
            // The program may exit next, and without its release a success would be repeated.
            if outcome == Outcome::Succeeded && is_outage(&error) {
                let release = || {
                    let lease = renewed.clone();
                    renewed.provider.call(|_| async move { lease.release().await })
                };
                let _ = despite_outages(&renewed.fence, MAX_JOB_OUTAGE, release).await;
            }
        }
        // The database has the last word: a completed run has succeeded although its lease is lost.
        match is_stored() {
            Some(true) => result,
            _ if is_lost => Err(Error::LeaseLost.into()),
            Some(false) if result.is_ok() => match renewed.has_called_complete.load(Ordering::Relaxed) {
                true => Err(Error::NotCompleted(renewed.fence.clone()).into()),
                false => Err(Error::LeaseLost.into()),
            },
            _ => result,
        }
    }

    /// Runs the work of a job until the lease is lost. A run that is completed by then goes on to its end:
    /// it has succeeded, so no other client will do the rest of its work.
    async fn run_job_work<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        let mut work = pin!(work);
        if let Ok(output) = self.run_work(work.as_mut()).await {
            return Ok(output);
        }
        if !self.renewed.has_called_complete.load(Ordering::Relaxed) || !self.release_and_find_success().await
        {
            return Err(Error::LeaseLost);
        }
        let hold_until = *self.renewed.hold_until.lock();
        let limit = hold_until.map_or(Duration::MAX, |end| end.remaining());
        let output = tokio::time::timeout(limit, work).await;
        output.map_err(|_| Error::LeaseLost)
    }

    /// Releases a lost lease, and returns whether the database has its success. Only the release settles a
    /// commit that is under way.
    async fn release_and_find_success(&self) -> bool {
        let (lease, locks) = (self.renewed.clone(), &self.renewed.provider);
        let _ = Box::pin(locks.call(|_| async move { lease.release().await })).await;
        self.renewed.stored_success.get().and_then(StoredSuccess::get) == Some(true)
    }

    /// Like [`Lease::run`]. Work that has noticed the loss by itself, and has returned, is not done either.
    async fn run_unbroken<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        let output = self.run_work(work).await?;
        match self.is_lost() {
            true => Err(Error::LeaseLost),
            false => Ok(output),
        }
    }

    /// Returns whether an outage or the loss of the lease may be why the work has failed. A write may be
    /// refused before a renewal has noticed the loss.
    async fn is_cut_off(&self) -> bool {
        self.renewed.has_seen_outage.load(Ordering::Relaxed) || self.renew().await.is_err()
    }
}

fn outcome_of<T, E>(result: &Result<T, E>) -> Outcome {
    match result {
        Ok(_) => Outcome::Succeeded,
        Err(_) => Outcome::FAILED,
    }
}

/// A failed release does not replace the result of the work.
fn warn_of_failed_release(fence: &FenceName, error: &Error) {
    tracing::warn!(%fence, %error, "release failed, retrying in the background");
}

/// Repeats a request while a server does not answer, for at most `max_outage`.
async fn despite_outages<T, F: Future<Output = Result<T, Error>>>(
    fence: &FenceName,
    max_outage: Duration,
    request: impl Fn() -> F,
) -> Result<T, Error> {
    let give_up = Moment::now() + max_outage;
    let (mut pauses, mut has_warned) = (pauses(FIRST_OUTAGE_PAUSE, LONGEST_OUTAGE_PAUSE), false);
    loop {
        match request().await {
            Err(error) if is_outage(&error) && !give_up.has_passed() => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%fence, %error, "request failed, retrying");
                }
            }
            answer => return answer,
        }
        tokio::time::sleep(pauses.next().unwrap_or(LONGEST_OUTAGE_PAUSE)).await;
    }
}

/// An acquisition whose outcome is unknown can be repeated, too: it has the same nonce, or is undone.
fn is_outage(error: &Error) -> bool {
    match error {
        Error::Held { .. } => false,
        Error::Database(DatabaseError::OutcomeUnknown(_)) => true,
        error => error.is_retryable(),
    }
}
