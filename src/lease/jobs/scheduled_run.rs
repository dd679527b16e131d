//! Acquiring the fence of a job for one scheduled time, with any lock service.
//!
//! 1. Skip the run unless the time is due. A late client must not hold the fence even for a moment: a run for
//!    the next time would be skipped.
//! 2. Acquire the fence, as for any lease.
//! 3. Begin the run in the database. That checks the time again, now that no other run can succeed.

use std::time::Duration;

use uuid::Uuid;

use super::{RunOptions, Skip};
use crate::{
    database::QueueDeadline,
    error::Error,
    fence::{RunRequest, ScheduledTime, ScheduledTimeError},
    lease::{
        AcquireOptions, Lease, LeaseGrant, LeaseKind, Locks, OuterLeases, context, kind::AcquireParams,
        outages::is_outage,
    },
    lock::{Attempt, Poll, RequestTimeout},
    runtime::{
        background_release::{self, UndoGuard},
        clock::Moment,
        retry::Backoff,
    },
    types::name::{FenceName, NameError},
};

/// Backoff of a client that waits for a running job. It polls instead of queueing, because the running job
/// usually succeeds.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// A run has its lock before step 3 stores its time. So a client that does not wait gives a holder without a
/// time this long, before it reports that no client runs the job.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(2);

impl Locks {
    /// Acquires the lease for a scheduled run, as [`Locks::once_for`] does, but leaves it to you to run the
    /// work. Returns `Ok(Err(skip))` if the run is skipped. With [`RunOptions::wait`], it waits for a job
    /// that is running, and gets the lease if that job fails.
    ///
    /// To store the run's success, call [`Lease::complete`], or [`Lease::finish`] with
    /// [`Succeeded`](crate::Outcome::Succeeded). [`Lease::run_job`] reports the outcome for you. Any other
    /// end is a failure, including [`Lease::release`].
    ///
    /// # Errors
    /// Returns the errors of [`Locks::acquire`]. Returns [`Error::Option`] if the time or the label is
    /// invalid, or if an enclosing `fencegate run` holds the same fence. A held fence gives a [`Skip`], and
    /// not [`Error::Held`], even after a wait.
    ///
    /// # Cancel safety
    /// Dropping the future has the same effect as for [`Locks::acquire_with`]. The time stays due.
    pub async fn acquire_once_for(
        &self,
        fence: impl TryInto<FenceName, Error: Into<NameError>>,
        time: impl TryInto<ScheduledTime, Error: Into<ScheduledTimeError>>,
        options: RunOptions,
    ) -> Result<Result<Lease, Skip>, Error> {
        let fence: FenceName = fence.try_into().map_err(Into::into)?;
        let run = options.request(time.try_into().map_err(Into::into)?);
        // A caller that chose the nonce may be retrying, and must then get its own lease again.
        if options.lease.nonce.is_none() {
            self.require_not_held_by_caller(&fence).await?;
        }
        self.call(move |locks| async move {
            for outer in OuterLeases::from_environment().innermost_first() {
                if outer.fence == fence && locks.is_current(&fence, &outer.token).await? {
                    return Err(Error::Option(format!(
                        "`fencegate run` holds {fence}, and only it can store a scheduled time: give it \
                         --once-for, or use another fence here"
                    )));
                }
            }
            let attempt = Attempt::new(&locks.admission, options.lease.wait, RequestTimeout::DEFAULT);
            let granted = locks
                .acquire_run(&fence, run, options.lease.labelled(), &attempt)
                .await?;
            Ok(granted.map(|grant| {
                let lease = Lease::start(locks, grant);
                lease.mark_as_scheduled_run();
                lease
            }))
        })
        .await
    }

    /// Fails if the caller already works under this fence. Its job would otherwise be skipped as running
    /// elsewhere.
    pub(in crate::lease) async fn require_not_held_by_caller(&self, fence: &FenceName) -> Result<(), Error> {
        for token in context::held_tokens(fence) {
            let name = fence.clone();
            let is_current = self.call(move |locks| async move { locks.is_current(&name, &token).await });
            if is_current.await? {
                return Err(Error::HeldByCaller(fence.clone()));
            }
        }
        Ok(())
    }

    /// Takes the three steps of the module's comment, and retries them until the wait ends.
    pub(in crate::lease) async fn acquire_run(
        &self,
        fence: &FenceName,
        run: RunRequest,
        options: AcquireOptions,
        attempt: &Attempt,
    ) -> Result<Result<LeaseGrant, Skip>, Error> {
        let give_up = Moment::now() + options.wait;
        // A gateway has to respond within its own timeout.
        let begin_timeout = BEGIN_TIMEOUT.min(attempt.request_timeout.get() / 2);
        let (may_look_again, mut last_look) = (options.wait.is_zero(), None);
        let options = AcquireOptions {
            wait: Duration::ZERO,
            ..options
        };
        options.check()?;
        let (mut pauses, mut is_last) = (Backoff::new(FIRST_PAUSE, LONGEST_PAUSE), false);
        let waiter = Uuid::new_v4();
        let mut leave_on_drop = None;
        loop {
            attempt.acquire_permit().await?;
            if let Some(skip) = self.skip_unless_due(fence, run, attempt.queue_deadline).await? {
                return Ok(Err(skip));
            }
            if is_last {
                let found = self.fences.fence(fence).await?;
                let is_settled = found.as_ref().is_some_and(|found| {
                    found.is_held && found.scheduled_for.is_some() || found.reserved_for.is_some()
                });
                let last_look = *last_look.get_or_insert(Moment::now() + begin_timeout);
                if is_settled || !may_look_again || last_look.has_passed() {
                    return Ok(Err(self.explain_skip(fence, Some(run.time), found).await?));
                }
                let pause = pauses.next_pause();
                Poll::default()
                    .pause(pause.min(last_look.remaining()), attempt)
                    .await;
                is_last = false;
                continue;
            }
            if let Some(grant) = self.try_run(fence, run, &options, attempt).await? {
                return Ok(Ok(grant));
            }
            is_last = give_up.has_passed();
            // Let operators see that this client waits. That is not worth a scarce connection, or an error.
            if !is_last && self.fences.has_queue() && !self.fences.is_short_of_connections() {
                leave_on_drop.get_or_insert_with(|| {
                    let (fences, fence) = (self.fences.clone(), fence.clone());
                    UndoGuard::new(async move {
                        let _ = fences
                            .note_waiting_run(&fence, waiter, false, QueueDeadline::NONE)
                            .await;
                    })
                });
                let _ = self
                    .fences
                    .note_waiting_run(fence, waiter, true, attempt.queue_deadline)
                    .await;
            }
            let _counted_here = (!is_last && !self.fences.has_queue()).then(|| self.queues.place(fence));
            let pause = pauses.next_pause();
            Poll::default()
                .pause(pause.min(give_up.remaining()), attempt)
                .await;
        }
    }

    /// Takes steps 2 and 3. Returns `None` if the fence is not free, or the time is not due.
    async fn try_run(
        &self,
        fence: &FenceName,
        run: RunRequest,
        options: &AcquireOptions,
        attempt: &Attempt,
    ) -> Result<Option<LeaseGrant>, Error> {
        // A lock may become free just before its token is released, which stores the last run's success. So
        // do not acquire the lock while the row still shows another client's lease.
        if self.service.is_some()
            && let Some(found) = self.fences.fence(fence).await?
            && found.holder().is_some_and(|holder| holder.expires_in.is_some())
            && self
                .repeated_token(fence, options, None, attempt)
                .await?
                .is_none()
        {
            return Ok(None);
        }
        let params = AcquireParams {
            options: options.clone(),
            kind: LeaseKind::Plain,
        };
        let grant = match self.acquire_fence(fence, &params, attempt).await {
            Err(Error::Held { .. }) => return Ok(None),
            grant => grant?,
        };
        // If the caller chose the nonce, keep the lease for the caller's retry.
        let undo = options.nonce.is_none().then(|| {
            let (locks, grant) = (self.clone(), grant.clone());
            UndoGuard::new(async move {
                let release = || async { locks.release_as(&grant.fence, &grant.token, true).await.map(drop) };
                background_release::retry_until(&grant.fence, grant.term.deadline, release).await;
            })
        });
        let deadline = attempt.queue_deadline;
        let has_begun = match self.fences.begin_run(fence, &grant.token, run, deadline).await {
            // No retry will follow, so release the lease.
            Err(error) if !is_outage(&error) => {
                let _ = self.release_unused(fence, &grant.token, attempt).await;
                return Err(error);
            }
            has_begun => has_begun?,
        };
        if !has_begun {
            self.release_unused(fence, &grant.token, attempt).await?;
        }
        if let Some(undo) = undo {
            undo.disarm();
        }
        Ok(has_begun.then_some(grant))
    }
}
