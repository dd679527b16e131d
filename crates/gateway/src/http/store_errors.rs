//! Converts the store's errors into problems.
//!
//! What Postgres says about a client's own row goes to the client, and never to the log if it may quote the
//! row's values. Its other messages go to the log.

use fencegate::internal::handler::problem::{ApiError, types::*};

use crate::store::{MergeError, RowError, StoreError};

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        let detail = error.to_string();
        match error {
            StoreError::Refused(refusal) => Self::from(&*refusal),
            StoreError::Condition { .. } => Self::new(VERSION_MISMATCH, detail),
            StoreError::TokenMissing(fence) => Self::new(TOKEN_REQUIRED, detail).fence(&fence),
            StoreError::NotScheduled => Self::new(BODY_MALFORMED, detail),
            StoreError::AlreadyCompleted => Self::new(ALREADY_COMPLETED, detail),
            StoreError::KeyReused => Self::new(KEY_REUSED, detail),
            StoreError::KeyInFlight => Self::new(KEY_IN_FLIGHT, detail),
            StoreError::Distributed(_) => Self::new(NOT_READY, &detail).cause(detail),
            StoreError::Merge(error) => error.into(),
            StoreError::Row(error) => error.into(),
            StoreError::Operation { index, fence, error } => {
                Self::from(*error).operation(index).fence(&fence)
            }
            StoreError::BulkRow { index, error } => Self::from(*error).in_row(index),
            StoreError::Locked => Self::new(
                STORE_BUSY,
                format!("{detail}, and nothing was changed: try again"),
            ),
            StoreError::TimedOut => Self::timed_out("--write-timeout"),
            StoreError::Cancelled(_) => Self::new(
                STATEMENT_CANCELLED,
                "the statement was cancelled by statement_timeout or by an administrator, and nothing was \
                 changed",
            )
            .cause(detail),
            StoreError::Unconfirmed(_) => Self::new(
                OUTCOME_UNKNOWN,
                "the database did not confirm the commit. The statement is over, so a read shows the result. \
                 If the request had an Idempotency-Key, you can also repeat it with the same key",
            )
            .over()
            .cause(detail),
            StoreError::TooManyResults => Self::new(TOO_MANY_BODIES, format!("{detail}: try again later")),
            StoreError::Database(error) => error.into(),
        }
    }
}

impl From<RowError> for ApiError {
    fn from(error: RowError) -> Self {
        let problem = match error {
            RowError::Unusable { .. } => {
                let detail = "the table or function cannot be served: the gateway's log has the remedy";
                return Self::new(NOT_READY, detail).cause(error);
            }
            RowError::TooLong(_) => {
                return Self::new(
                    NOT_ALLOWED,
                    format!("{error}: start the gateway with a larger --max-value"),
                );
            }
            RowError::UnknownSetting(_) => {
                let detail = "a row security policy, a default or a function reads a setting that the \
                    gateway does not set: its log has the name. If that is the tenant, start the gateway with \
                    --fence-setting. Otherwise limit such a policy to other roles, and add a policy for the \
                    gateway's database role";
                return Self::new(INTERNAL, detail).cause(error);
            }
            RowError::ReadOnly => NOT_ALLOWED,
            RowError::Absent => ROW_NOT_FOUND,
            RowError::Condition { .. } => VERSION_MISMATCH,
            RowError::OtherFence(_) => FENCE_MISMATCH,
            RowError::Invalid(_) | RowError::Exhausted(_) => ROW_INVALID,
            RowError::Constraint(_) | RowError::Duplicate(_) | RowError::Skipped => ROW_REFUSED,
            RowError::Forbidden(_) => ROW_FORBIDDEN,
        };
        Self::new(problem, error.to_string()).violation(error.violation().cloned().unwrap_or_default())
    }
}

impl From<MergeError> for ApiError {
    fn from(error: MergeError) -> Self {
        let problem = match error {
            MergeError::Patch(_) => BODY_MALFORMED,
            MergeError::Absent => RECORD_NOT_FOUND,
            MergeError::NotJson => RECORD_NOT_JSON,
            MergeError::TooLong { .. } => BODY_TOO_LARGE,
        };
        Self::new(problem, error.to_string())
    }
}
