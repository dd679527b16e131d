//! Converts the library's errors into problems.
//!
//! Error messages of databases and lock services go to the log, and not into the problem. The exceptions are
//! fencegate's own messages, such as that of `LockedElsewhere`, and what Postgres says about a client's own
//! row. The latter goes to the client, and never to the log if it may quote the row's values.

use super::{ApiError, PENDING_WRITE_ADVICE, types::*};
use crate::{
    database::DatabaseError,
    error::{Error, Refusal, RefusalReason},
    lease::LOCK_WITHOUT_TOKEN,
    lock::admission::OVERLOADED,
    name::NameError,
    store::{MergeError, RowError, StoreError},
    token::TokenError,
};

impl From<NameError> for ApiError {
    fn from(error: NameError) -> Self {
        Self::new(NAME_MALFORMED, error.to_string())
    }
}

impl From<TokenError> for ApiError {
    fn from(error: TokenError) -> Self {
        Self::new(TOKEN_MALFORMED, error.to_string())
    }
}

impl From<&Refusal> for ApiError {
    fn from(refusal: &Refusal) -> Self {
        let problem = match refusal.reason {
            RefusalReason::Stale => TOKEN_STALE,
            RefusalReason::NotRenewed => TOKEN_NOT_RENEWED,
        };
        let mut error = Self::new(problem, refusal.to_string()).fence(&refusal.fence);
        error.0.presented = Some(refusal.presented);
        error.0.current = refusal.current;
        error
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let detail = error.to_string();
        match error {
            Error::Name(error) => error.into(),
            Error::Option(detail) => Self::new(BODY_MALFORMED, detail),
            Error::Held { fence, holder } => {
                let advice = if holder.as_ref().is_some_and(|holder| holder.may_never_expire()) {
                    "no expiry is known for this lock, so release it by force if its holder is gone"
                } else {
                    "ask for a longer wait, or try again later"
                };
                let detail = format!("{detail}: {advice}");
                let mut error = Self::new(LOCK_HELD, detail).fence(&fence);
                error.0.holder = holder.map(|holder| *holder);
                error
            }
            Error::LeaseLost => Self::new(LEASE_LOST, detail),
            Error::Refused(refusal) => Self::from(&*refusal),
            Error::Database(error) => error.into(),
            Error::LockServiceUnavailable { detail, .. } if detail == OVERLOADED => {
                Self::new(LOCK_SERVICE_UNAVAILABLE, detail)
            }
            Error::LockServiceUnavailable { .. } => Self::new(
                LOCK_SERVICE_UNAVAILABLE,
                "the lock service is unavailable: leases cannot be acquired or renewed, and external locks cannot \
                 write. The holders of leases can still write, unless the database is restarted",
            )
            .cause(detail),
            Error::ExternalLock(fence) => Self::new(LOCK_EXTERNAL, detail).fence(&fence),
            Error::ExternalLockNotHeld { fence, number } => {
                let mut error = Self::new(TOKEN_STALE, detail).fence(&fence);
                error.0.presented = Some(number);
                error
            }
            // A protected table has refused a statement of the user's own service.
            _ if error.needs_new_lease() => Self::new(TOKEN_STALE, Error::LeaseLost.to_string()),
            _ => Self::internal(detail),
        }
    }
}

impl From<crate::lease::Skip> for ApiError {
    fn from(skip: crate::lease::Skip) -> Self {
        let mut error = Self::new(LOCK_HELD, skip.detail);
        // A reservation ends, but a scheduled time stays done or superseded.
        error.0.problem.is_retryable =
            skip.holder.is_some() || skip.reason == crate::lease::SkipReason::Running;
        error.0.holder = skip.holder.map(|holder| *holder);
        error.0.skip_reason = Some(skip.reason);
        error
    }
}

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
            StoreError::BulkRow { index, error } => {
                let mut error = Self::from(*error);
                error.0.row_index = Some(index);
                error
            }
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
                    gateway does not set: its log has the name. Limit such a policy to other roles, and add \
                    a policy for the gateway's database role";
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
        let mut problem = Self::new(problem, error.to_string());
        problem.0.violation = error.violation().cloned().unwrap_or_default();
        problem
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

impl From<DatabaseError> for ApiError {
    fn from(error: DatabaseError) -> Self {
        let (problem, detail) = match &error {
            DatabaseError::Unavailable(_) | DatabaseError::CertificateFile(_) => (
                STORE_UNAVAILABLE,
                "the database is unavailable, and nothing was changed: try again later",
            ),
            DatabaseError::Conflict(cause) if cause == LOCK_WITHOUT_TOKEN => {
                return Self::new(STORE_BUSY, error.to_string());
            }
            DatabaseError::Conflict(_) => (
                STORE_BUSY,
                "the request conflicted with another transaction, and nothing was changed: try again",
            ),
            DatabaseError::TransactionTimeout => return Self::new(STATEMENT_CANCELLED, error.to_string()),
            DatabaseError::LockedElsewhere(text) => return Self::new(LOCK_EXTERNAL, text),
            DatabaseError::Untranslatable(_) => return Self::new(NAME_MALFORMED, error.to_string()),
            DatabaseError::Overloaded => (
                STORE_BUSY,
                "the gateway or the database is overloaded, and nothing was changed: try again later. If \
                 requests wait for connections to Postgres, raise the gateway's --store-connections",
            ),
            DatabaseError::OutcomeUnknown(_) => {
                let detail = format!(
                    "the database did not confirm the commit, and the write may still happen: \
                     {PENDING_WRITE_ADVICE}"
                );
                return Self::new(OUTCOME_UNKNOWN, detail).cause(error);
            }
            DatabaseError::NotMigrated(_) => (
                NOT_READY,
                "the database lacks fencegate's tables, or has old ones: run `fencegate migrate --store URL`, or start the \
                 gateway with --migrate",
            ),
            DatabaseError::NotPermitted(_) => (
                NOT_READY,
                "the gateway's database role lacks a right, which the gateway's log names: grant it, or connect as the owner \
                 of the tables",
            ),
            _ => return Self::internal(error),
        };
        Self::new(problem, detail).cause(error)
    }
}

impl ApiError {
    /// Converts the error of an acquisition, a renewal or a release. The client may retry these requests even
    /// if they have succeeded.
    pub(in crate::gateway) fn of_lease(error: Error) -> Self {
        match error {
            // The lock service may have done its part.
            Error::Database(error @ (DatabaseError::OutcomeUnknown(_) | DatabaseError::Unavailable(_))) => {
                let detail = "the database is unavailable, and the lease may have changed: you can safely \
                    retry the request, with the same nonce if it had one";
                Self::new(STORE_UNAVAILABLE, detail).cause(error)
            }
            // Use a retryable problem, because the client must keep renewing.
            Error::Database(error @ DatabaseError::TransactionTimeout) => {
                Self::new(STORE_BUSY, error.to_string())
            }
            error => error.into(),
        }
    }
}
