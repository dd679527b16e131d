//! The turn and the time limits of an acquisition, which each of its steps gets as an argument.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{Admission, Turn};
use crate::{database::QueueDeadline, error::Error, lock::RequestTimeout, runtime::clock::Moment};

/// One caller's attempt to acquire, renew or release a lease, including its retries. An acquisition that is
/// part of another one, such as that of a job or a slot, shares the outer attempt.
///
/// Dropping it ends its turn. It has no clones, so that a request in the background cannot keep the turn.
pub struct Attempt {
    /// How long each request to the lock service may take.
    pub(crate) request_timeout: RequestTimeout,
    /// Until when statements may queue for the database. For an acquisition, that is the end of its wait.
    pub(crate) queue_deadline: QueueDeadline,
    /// `None` if the attempt is exempt from admission control.
    applicant: Option<Applicant>,
}

/// The state of an acquisition in admission control.
struct Applicant {
    admission: Arc<Admission>,
    /// When the acquisition stops waiting for a turn.
    turn_deadline: Moment,
    turn: Mutex<Option<Turn>>,
}

impl Attempt {
    /// Begins an acquisition that may wait this long for a holder. It has no turn yet.
    pub(crate) fn new(admission: &Arc<Admission>, wait: Duration, request_timeout: RequestTimeout) -> Self {
        let wait_deadline = Moment::now() + wait;
        Self {
            request_timeout,
            queue_deadline: QueueDeadline::at(wait_deadline),
            applicant: Some(Applicant {
                admission: admission.clone(),
                // A gateway's request timeout is 2/3 of `lease_timeout`. So queueing may take 8/9 of
                // `lease_timeout`, which leaves 1/9 for the attempt.
                turn_deadline: wait_deadline + request_timeout.get() * 4 / 3,
                turn: Mutex::default(),
            }),
        }
    }

    /// Begins an attempt that needs no turn, because it must not wait behind acquisitions: a renewal, a
    /// resumption, a release or a health check.
    pub fn exempt(request_timeout: RequestTimeout) -> Self {
        Self {
            request_timeout,
            queue_deadline: QueueDeadline::NONE,
            applicant: None,
        }
    }

    /// Waits for a turn, unless the attempt has one or is exempt.
    ///
    /// # Errors
    /// Returns a retryable error if no turn is free before the acquisition's `turn_deadline`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the acquisition leaves the queue.
    pub(crate) async fn acquire_permit(&self) -> Result<(), Error> {
        let Some(applicant) = &self.applicant else {
            return Ok(());
        };
        if applicant.turn.lock().is_none() {
            let admission = &applicant.admission;
            let must_wait = admission.free.available_permits() == 0;
            let time_left = applicant.turn_deadline.remaining();
            let queued = Instant::now();
            let turn = timeout(time_left, Turn::wait(admission)).await.ok();
            // After the process has stalled, the permit and the timer can both be ready, and `timeout`
            // prefers the permit. Check the time again, or every timed-out waiter would still start its
            // attempt.
            let is_late = must_wait && queued.elapsed() > time_left;
            let turn = turn.filter(|_| !is_late).ok_or_else(|| admission.overloaded())?;
            *applicant.turn.lock() = Some(turn);
        }
        Ok(())
    }

    /// Ends the turn of an acquisition that is about to wait for a holder.
    pub(crate) fn release_permit(&self) {
        if let Some(applicant) = &self.applicant {
            applicant.turn.lock().take();
        }
    }
}
