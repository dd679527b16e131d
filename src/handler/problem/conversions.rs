//! Converts the library's errors into problems.
//!
//! Error messages of databases and lock services go to the log, and not into the problem. The exceptions are
//! fencegate's own messages, such as that of `LockedElsewhere`.

use super::{ApiError, PENDING_WRITE_ADVICE, types::*};
use crate::{
    database::DatabaseError,
    error::{Error, Refusal, RefusalReason},
    lease::LOCK_WITHOUT_TOKEN,
    lock::admission::OVERLOADED,
    types::{name::NameError, token::TokenError},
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
        error.0.is_blocked = skip.is_blocked;
        error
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
            DatabaseError::OutcomeRequired => {
                let advice = "send ?exit_code=0 after a success, or ?failed=true";
                return Self::new(OUTCOME_REQUIRED, format!("{error}: {advice}"));
            }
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
    pub fn of_lease(error: Error) -> Self {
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
