//! The runs of a scheduled job: which time is due, how a run stores its success, and its verdict.

use super::{Outcome, ScheduledTime};
use crate::{
    database::DatabaseError,
    error::Error,
    types::{name::FenceName, token::Token},
};

/// A request to run a job for one scheduled time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunRequest {
    /// The scheduled time.
    pub time: ScheduledTime,
    /// Whether the run also begins if a later time has succeeded.
    pub backfill: bool,
    /// Whether only a committed `complete` is a success.
    pub exactly_once: bool,
}

impl From<ScheduledTime> for RunRequest {
    fn from(time: ScheduledTime) -> Self {
        Self {
            time,
            backfill: false,
            exactly_once: false,
        }
    }
}

/// Whether a job runs for a scheduled time: see `sql/jobs/run_state.sql`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunState {
    /// The job is due for this time.
    Due,
    /// A run for this very time has succeeded.
    Done,
    /// A later time has succeeded, and this one has not.
    Superseded,
    /// The time is older than the job's records, so it may have succeeded.
    Unknown,
}

impl RunState {
    pub(crate) fn from_name(name: &str) -> Result<Self, DatabaseError> {
        match name {
            "due" => Ok(Self::Due),
            "done" => Ok(Self::Done),
            "superseded" => Ok(Self::Superseded),
            "unknown" => Ok(Self::Unknown),
            _ => Err(DatabaseError::Corrupt(format!("the state {name} of a run"))),
        }
    }
}

/// The database's verdict on a run, named by its reason: see `sql/jobs/end_run.sql`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// A success: a transaction of the run has committed `complete`.
    Completed,
    /// A success: the work has returned normally, under an unbroken lease.
    Returned,
    /// The holder has reported a failure.
    WorkFailed,
    /// The lease was taken over, released by force, or broken by a failover.
    LeaseLost,
    /// The run needed a committed `complete`, and has none.
    NotCompleted,
    /// A transaction that had written was still open.
    OpenTransaction,
}

impl Verdict {
    /// Returns whether the run's scheduled time is done.
    pub fn has_succeeded(self) -> bool {
        matches!(self, Self::Completed | Self::Returned)
    }

    /// Turns the verdict on work that has returned normally into its caller's result.
    ///
    /// # Errors
    /// Returns [`Error::NotCompleted`], [`Error::TransactionLeftOpen`] or [`Error::LeaseLost`] if the run has
    /// failed.
    pub fn require_success(self, fence: &FenceName) -> Result<(), Error> {
        match self {
            Self::Completed | Self::Returned => Ok(()),
            Self::NotCompleted => Err(Error::NotCompleted(fence.clone())),
            Self::OpenTransaction => Err(Error::TransactionLeftOpen(fence.clone())),
            // Such work is reported as failed only if its lease had ended before.
            Self::LeaseLost | Self::WorkFailed => Err(Error::LeaseLost),
        }
    }

    /// Returns the reason as SQL and HTTP spell it.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Completed => "completed",
            Self::Returned => "returned",
            Self::WorkFailed => "work-failed",
            Self::LeaseLost => "lease-lost",
            Self::NotCompleted => "not-completed",
            Self::OpenTransaction => "open-transaction",
        }
    }

    pub(crate) fn from_reason(reason: &str) -> Option<Self> {
        let all = [
            Self::Completed,
            Self::Returned,
            Self::WorkFailed,
            Self::LeaseLost,
            Self::NotCompleted,
            Self::OpenTransaction,
        ];
        all.into_iter().find(|verdict| verdict.reason() == reason)
    }

    /// Infers the verdict where no known reason is given, for example by SQLite or by a newer server.
    pub(crate) fn without_reason(has_succeeded: bool, reported: Outcome) -> Self {
        match (has_succeeded, reported) {
            (true, Outcome::Succeeded) => Self::Returned,
            (true, Outcome::Failed { .. }) => Self::Completed,
            (false, Outcome::Succeeded) => Self::LeaseLost,
            (false, Outcome::Failed { .. }) => Self::WorkFailed,
        }
    }
}

/// The result of [`Jobs::end_run`](super::Jobs::end_run).
#[derive(Debug, Clone, Copy)]
pub struct RunEnd {
    /// Whether the run has succeeded, and why.
    pub verdict: Verdict,
    /// Whether the lease lasted until this request.
    pub was_held: bool,
}

/// A transaction in which [`Lease::complete`](crate::Lease::complete) can store the success of a job: a
/// [`FencedTransaction`](super::FencedTransaction), a `GuardedTransaction`, or one of sqlx in Postgres.
pub trait JobTransaction {
    /// Checks the token, and stores the success of its scheduled run.
    #[doc(hidden)]
    fn complete_run(
        &mut self,
        fence: &FenceName,
        token: &Token,
    ) -> impl Future<Output = Result<(), Error>> + Send;
}
