//! The history of a fence: who held it, from when to when, and how that ended.

use time::OffsetDateTime;

use super::ScheduledTime;
use crate::{database::DatabaseError, types::name::FenceName};

/// How a job ended. The history keeps the lease of a job, however short it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The job did its work.
    Succeeded,
    /// The job failed.
    Failed {
        /// The exit code, if the job was a program.
        exit_code: Option<i32>,
    },
}

impl Outcome {
    /// A failure without an exit code.
    pub const FAILED: Self = Self::Failed { exit_code: None };

    /// Returns the outcome of a program that exited with this code. Zero is a success, and any other code is
    /// a failure.
    pub fn of_exit_code(exit_code: i32) -> Self {
        match exit_code {
            0 => Self::Succeeded,
            _ => Self::Failed {
                exit_code: Some(exit_code),
            },
        }
    }

    /// Returns the exit code that the history shows. It is 0 after a success, and `None` after a failure
    /// without a code.
    pub fn exit_code(self) -> Option<i32> {
        match self {
            Self::Succeeded => Some(0),
            Self::Failed { exit_code } => exit_code,
        }
    }
}

/// One lease in the history of a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holding {
    /// The fence.
    pub fence: FenceName,
    /// The number of the lease's token.
    pub number: i64,
    /// The lock service that granted the lease, such as `postgres` or `etcd`.
    pub service: String,
    /// The label with which the holder has described itself.
    pub label: String,
    /// When the token was granted.
    pub granted_at: OffsetDateTime,
    /// When the lease ended, or `None` while it is held.
    pub ended_at: Option<OffsetDateTime>,
    /// How the lease ended.
    pub ending: Ending,
    /// The exit code of the job, if it reported one.
    pub exit_code: Option<i32>,
    /// Whether it was the lease of a job: acquired with `once` or `once_for`, or released with an exit code
    /// or with `job => true` in SQL.
    pub is_job: bool,
    /// When another client acquired the fence, after this lease had expired.
    pub taken_over_at: Option<OffsetDateTime>,
    /// The scheduled time, if the lease was a run of `once_for`.
    pub scheduled_for: Option<ScheduledTime>,
    /// Who released the lease by force: the name of a gateway's client, the label of a process, or a database
    /// role.
    pub forced_by: Option<String>,
    /// The reason that was given for the forced release.
    pub force_reason: Option<String>,
}

/// What a forced release may end, and what the history keeps about it.
#[derive(Debug, Clone, Default)]
pub struct ForceOptions {
    /// The user, program or client of the gateway.
    pub by: String,
    /// The reason that was given for the release.
    pub reason: Option<String>,
    /// Whether to end only a lease. A fence that is only reserved then stays so, and no success is forgotten.
    pub lease_only: bool,
}

impl ForceOptions {
    /// The maximum length of a reason, in characters.
    const MAX_REASON_LENGTH: usize = 200;

    /// Returns the part of a reason that the history keeps. An unusual reason must not keep an operator from
    /// freeing the fence.
    pub(crate) fn shorten_reason(reason: Option<&str>) -> Option<String> {
        let reason = reason.filter(|reason| !reason.trim().is_empty())?;
        let line = reason.replace(char::is_control, " ");
        Some(line.chars().take(Self::MAX_REASON_LENGTH).collect())
    }
}

/// How a lease ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ending {
    /// The lease is still held.
    Held,
    /// The holder released the lease cleanly, or the success of its job was already stored.
    Released,
    /// The holder released the lease after a failure, or its success did not count, as after a failover.
    Failed,
    /// The lease ended without a release, for example because the holder stopped renewing it.
    Expired,
    /// An operator released the lease by force.
    Forced,
}

impl Ending {
    /// Returns the name that SQL and the gateway's responses use, such as `released`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Released => "released",
            Self::Failed => "failed",
            Self::Expired => "expired",
            Self::Forced => "forced",
        }
    }

    pub(crate) fn from_name(name: &str) -> Result<Self, DatabaseError> {
        let all = [
            Self::Held,
            Self::Released,
            Self::Failed,
            Self::Expired,
            Self::Forced,
        ];
        let ending = all.into_iter().find(|ending| ending.as_str() == name);
        ending.ok_or_else(|| DatabaseError::Corrupt(format!("the outcome {name}")))
    }
}

/// The newest trouble of a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TroubledFence {
    /// The fence.
    pub fence: FenceName,
    /// When it happened.
    pub at: OffsetDateTime,
    /// How its lease has ended: `failed`, `expired` or `forced`.
    pub trouble: String,
    /// The label of that lease's holder.
    pub label: String,
    /// See [`Holding::exit_code`].
    pub exit_code: Option<i32>,
    /// See [`Holding::taken_over_at`].
    pub taken_over_at: Option<OffsetDateTime>,
    /// See [`Holding::forced_by`].
    pub forced_by: Option<String>,
    /// See [`Holding::force_reason`].
    pub force_reason: Option<String>,
}
