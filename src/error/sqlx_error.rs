//! Conversions between sqlx's error and fencegate's.

use std::{borrow::Cow, error::Error as StdError};

use sqlx::error::ErrorKind;

use super::{Error, STALE_TOKEN};
use crate::database::DatabaseError;

/// Returns whether the server reported this SQLSTATE.
pub(crate) fn has_sqlstate(error: &sqlx::Error, code: &str) -> bool {
    matches!(error, sqlx::Error::Database(error) if error.code().as_deref() == Some(code))
}

/// For the errors of the program's own statements.
impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Self {
        let error = match error {
            sqlx::Error::Database(error) => match error.try_downcast::<GuardError>() {
                Ok(own) => return own.error,
                Err(error) => sqlx::Error::Database(error),
            },
            error => error,
        };
        match DatabaseError::classify(&error) {
            retryable if retryable.is_retryable() => Self::Database(retryable),
            _ => Self::Sql(error),
        }
    }
}

impl Error {
    /// Returns this error as one of sqlx, which an executor has to return. `?` converts it back.
    #[cfg_attr(not(feature = "postgres-base"), allow(dead_code))]
    pub(crate) fn into_sqlx(self) -> sqlx::Error {
        match self {
            Self::Sql(error) => error,
            error => sqlx::Error::Database(Box::new(GuardError {
                message: error.to_string(),
                error,
            })),
        }
    }
}

/// An error of fencegate, with the SQLSTATE that Postgres has for it.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct GuardError {
    message: String,
    error: Error,
}

impl sqlx::error::DatabaseError for GuardError {
    fn message(&self) -> &str {
        &self.message
    }

    fn code(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Borrowed(match &self.error {
            error if error.needs_new_lease() => STALE_TOKEN,
            Error::Refused(_) => "ZF002",
            Error::Database(DatabaseError::Conflict(_)) => "40001",
            Error::Database(DatabaseError::OutcomeUnknown(_)) => "08007",
            _ => return None,
        }))
    }

    fn kind(&self) -> ErrorKind {
        ErrorKind::Other
    }

    fn as_error(&self) -> &(dyn StdError + Send + Sync + 'static) {
        self
    }

    fn as_error_mut(&mut self) -> &mut (dyn StdError + Send + Sync + 'static) {
        self
    }

    fn into_error(self: Box<Self>) -> Box<dyn StdError + Send + Sync + 'static> {
        self
    }
}
