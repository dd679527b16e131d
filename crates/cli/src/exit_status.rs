//! Exit statuses: one for each kind of error, the same in every command.

use std::process::ExitCode;

use fencegate::{DatabaseError, Error, client::ClientError};
use fencegate_gateway::store::StoreError;

/// Exit statuses, except for 0, those of the command of `run`, and 2 for an invalid command line. Some are
/// those of `sysexits.h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ExitStatus {
    /// Any other error. That includes some values that are out of range, such as `--ttl 50ms`, and a
    /// database that lacks the schema.
    Failed = 1,
    /// `doctor` found something to improve, or `prove` could not decide.
    Warnings = 3,
    /// `doctor` or `prove` found something unsafe.
    Unsafe = 4,
    /// `lease show` or `lease release --force` finds no such fence, `read` finds no such record, or the
    /// SQLite file does not exist. A list or `reopen` of an unknown fence succeeds.
    NotFound = 66,
    /// A server does not answer, is busy, or is not ready.
    Unavailable = 69,
    /// The record does not meet the condition.
    ConditionFailed = 73,
    /// The outcome of a write or of a job is unknown. A retry must come before the idempotency key expires.
    OutcomeUnknown = 74,
    /// The lock could not be acquired in time, or a job was skipped. `run` turns most skips into a success.
    Held = 75,
    /// The lease is over, for example in a repeated `lease release`.
    LeaseLost = 76,
    /// The token may not write.
    Refused = 77,
    /// The command of `run` cannot be executed, as shells report it.
    NotExecutable = 126,
    /// There is no such command, as shells report it.
    CommandNotFound = 127,
}

/// Each exit status with its meaning, in plain text. `fencegate help exit-status` prints them, and a test
/// generates the table in docs/reference/commands.md from that output.
pub const MEANINGS: [(u8, &str); 14] = [
    (0, "success"),
    (
        ExitStatus::Failed as u8,
        "any other error. With history --expect, no run has succeeded in that time",
    ),
    (
        crate::USAGE_STATUS,
        "invalid command line, or a scheduled run's release lacks its outcome",
    ),
    (
        ExitStatus::Warnings as u8,
        "fencegate doctor has warnings, or fencegate prove cannot decide",
    ),
    (
        ExitStatus::Unsafe as u8,
        "fencegate doctor or fencegate prove found something unsafe",
    ),
    (ExitStatus::NotFound as u8, "no such fence, record or SQLite file"),
    (
        ExitStatus::Unavailable as u8,
        "a server is unreachable, busy or not ready, or fencegate doctor finds that a gateway cannot start",
    ),
    (
        ExitStatus::ConditionFailed as u8,
        "the record does not meet the condition",
    ),
    (
        ExitStatus::OutcomeUnknown as u8,
        "the outcome of a write or scheduled job is unknown. Retry a write with the same --idempotency-key, \
         and in the same way: directly, or through a gateway as the same client",
    ),
    (ExitStatus::Held as u8, "the lock could not be acquired in time"),
    (
        ExitStatus::LeaseLost as u8,
        "the lease is over, or --max-hold ran out. The command's commits stay",
    ),
    (
        ExitStatus::Refused as u8,
        "the token is stale, belongs to another fence, or needs a renewal because Postgres has restarted",
    ),
    (
        ExitStatus::NotExecutable as u8,
        "fencegate run cannot execute its command",
    ),
    (
        ExitStatus::CommandNotFound as u8,
        "fencegate run cannot find its command",
    ),
];

impl From<ExitStatus> for ExitCode {
    fn from(status: ExitStatus) -> Self {
        Self::from(status as u8)
    }
}

/// An error of the program itself, with its exit status.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    status: ExitStatus,
    message: String,
}

impl Failure {
    pub fn error(status: ExitStatus, message: impl Into<String>) -> anyhow::Error {
        Self {
            status,
            message: message.into(),
        }
        .into()
    }
}

impl ExitStatus {
    /// Returns whether the same request may succeed later.
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::Unavailable | Self::OutcomeUnknown)
    }

    /// Returns the exit status of an error.
    pub fn of(error: &anyhow::Error) -> Self {
        error.chain().find_map(Self::of_cause).unwrap_or(Self::Failed)
    }

    fn of_cause(cause: &(dyn std::error::Error + 'static)) -> Option<Self> {
        if let Some(failure) = cause.downcast_ref::<Failure>() {
            return Some(failure.status);
        }
        if cause.is::<fencegate::Skip>() {
            return Some(Self::Held);
        }
        if let Some(error) = cause.downcast_ref::<ClientError>() {
            return Some(Self::of_client_error(error));
        }
        Some(match as_database_error(cause) {
            Some(DatabaseError::Unavailable(_) | DatabaseError::Conflict(_) | DatabaseError::Overloaded) => {
                Self::Unavailable
            }
            Some(DatabaseError::OutcomeUnknown(_)) => Self::OutcomeUnknown,
            Some(_) => Self::Failed,
            None => match (cause.downcast_ref::<Error>(), cause.downcast_ref::<StoreError>()) {
                (Some(Error::Held { .. }), _) => Self::Held,
                (Some(Error::LeaseLost), _) => Self::LeaseLost,
                (Some(Error::VerdictUnknown { .. }), _) => Self::OutcomeUnknown,
                (Some(Error::LockServiceUnavailable { .. }), _) => Self::Unavailable,
                (Some(Error::Refused(_)), _) | (_, Some(StoreError::Refused(_))) => Self::Refused,
                (_, Some(StoreError::Condition { .. })) => Self::ConditionFailed,
                (_, Some(error)) if error.is_outcome_unknown() => Self::OutcomeUnknown,
                (_, Some(StoreError::KeyInFlight)) => Self::Unavailable,
                _ => return None,
            },
        })
    }

    fn of_client_error(error: &ClientError) -> Self {
        match (error, error.problem()) {
            _ if error.is_refused() => Self::Refused,
            _ if error.is_lost() => Self::LeaseLost,
            _ if error.is_held() => Self::Held,
            (ClientError::Unreachable { .. } | ClientError::NoAnswer { .. }, _) => Self::Unavailable,
            (_, Some(problem)) => match problem.name() {
                "version-mismatch" => Self::ConditionFailed,
                "record-not-found" | "fence-not-found" => Self::NotFound,
                "outcome-unknown" => Self::OutcomeUnknown,
                _ if problem.status == 503 || problem.retryable => Self::Unavailable,
                _ => Self::Failed,
            },
            _ => Self::Failed,
        }
    }
}

/// Returns whether the request may have had its effect despite the error.
pub fn is_outcome_unknown(error: &anyhow::Error) -> bool {
    ExitStatus::of(error) == ExitStatus::OutcomeUnknown
        || error.downcast_ref().is_some_and(ClientError::is_outcome_unknown)
}

/// Returns whether the release of a scheduled run was rejected, because it has not stated the outcome.
pub fn is_outcome_required(error: &anyhow::Error) -> bool {
    let problem = error.downcast_ref().and_then(ClientError::problem);
    problem.is_some_and(|problem| problem.name() == "outcome-required")
        || matches!(database_error(error), Some(DatabaseError::OutcomeRequired))
}

/// Returns the database's error among the causes of an error.
pub fn database_error(error: &anyhow::Error) -> Option<&DatabaseError> {
    error.chain().find_map(as_database_error)
}

fn as_database_error<'a>(cause: &'a (dyn std::error::Error + 'static)) -> Option<&'a DatabaseError> {
    match (cause.downcast_ref(), cause.downcast_ref()) {
        (Some(Error::Database(error)), _) | (_, Some(StoreError::Database(error))) => Some(error),
        _ => cause.downcast_ref(),
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn problems_have_the_status_of_the_same_error_without_a_gateway() {
        for (name, status, retryable, expected) in [
            ("lock-held", 409, true, ExitStatus::Held),
            ("token-stale", 412, false, ExitStatus::Refused),
            ("token-not-renewed", 412, true, ExitStatus::Refused),
            ("outcome-unknown", 503, false, ExitStatus::OutcomeUnknown),
            ("not-allowed", 403, false, ExitStatus::Failed),
        ] {
            let body = serde_json::json!({"type": name, "status": status, "retryable": retryable});
            let problem = serde_json::from_value(body).unwrap();
            assert_eq!(
                ExitStatus::of(&ClientError::Problem(Box::new(problem)).into()),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn status_is_found_below_added_context() {
        let unavailable = || DatabaseError::Unavailable("x".into());
        let no_answer = ClientError::NoAnswer {
            gateway: "http://a".into(),
            detail: "x".into(),
        };
        let cases: [(anyhow::Error, ExitStatus); 7] = [
            (
                StoreError::Unconfirmed("x".into()).into(),
                ExitStatus::OutcomeUnknown,
            ),
            (ClientError::LeaseLost.into(), ExitStatus::LeaseLost),
            (Error::LeaseLost.into(), ExitStatus::LeaseLost),
            (Error::from(unavailable()).into(), ExitStatus::Unavailable),
            (StoreError::from(unavailable()).into(), ExitStatus::Unavailable),
            (no_answer.into(), ExitStatus::Unavailable),
            (anyhow::anyhow!("x"), ExitStatus::Failed),
        ];
        for (error, expected) in cases {
            let error = Err::<(), _>(error).context("context").unwrap_err();
            assert_eq!(ExitStatus::of(&error), expected, "{error:#}");
        }
    }
}
