//! Conversions between sqlx's error and fencegate's.

use std::{borrow::Cow, error::Error as StdError, io};

use sqlx::error::ErrorKind;

use super::Error;
use crate::database::{DatabaseError, SqlClass, SqlState};

/// The startup parameter with which a fenced pool has Postgres reject its logins after the lease has ended.
pub(crate) const LEASE_IS_OVER_PARAMETER: &str = "fencegate_lease_is_over";

/// Returns whether the error itself says that a lease is over.
pub(crate) fn names_loss(error: &sqlx::Error) -> bool {
    SqlState::TokenStale.matches(error)
        || SqlState::UndefinedObject.matches(error) && error.to_string().contains(LEASE_IS_OVER_PARAMETER)
}

/// Converts the errors of your own statements. Conflicts, outages and broken connections become
/// [`Error::Database`]. An error that a guarded pool has wrapped gets its own variant back, such as
/// [`Error::Refused`]. All others become [`Error::Sql`].
impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Self {
        let error = match error {
            sqlx::Error::Database(error) => match error.try_downcast::<GuardError>() {
                Ok(own) => return own.error,
                Err(error) => sqlx::Error::Database(error),
            },
            sqlx::Error::Io(error) => match error.downcast::<GuardError>() {
                Ok(own) => return own.error,
                Err(error) => sqlx::Error::Io(error),
            },
            error => error,
        };
        // The statement may have been a commit, or may have run in autocommit.
        if is_broken_connection(&error) {
            return Self::Database(DatabaseError::outcome_unknown(&error));
        }
        as_retryable(&error).map_or(Self::Sql(error), Self::Database)
    }
}

/// Returns whether a connection broke that may have carried a statement.
fn is_broken_connection(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(error) => !matches!(
            error.kind(),
            io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound
        ),
        // The session was terminated, another one has crashed, or a pooler has lost its server.
        _ => {
            matches!(
                SqlState::of(error),
                Some(SqlState::AdminShutdown | SqlState::CrashShutdown)
            ) || SqlClass::of(error) == Some(SqlClass::Connection)
        }
    }
}

/// Returns the conflict or the outage that has failed a statement of the application.
fn as_retryable(error: &sqlx::Error) -> Option<DatabaseError> {
    let is_own_doing = matches!(error, sqlx::Error::PoolClosed | sqlx::Error::Protocol(_))
        || SqlState::QueryCancelled.matches(error);
    Some(DatabaseError::classify(error)).filter(|cause| cause.is_retryable() && !is_own_doing)
}

/// Marks the error of a statement whose transaction was not committed, so a broken connection is retryable.
pub(crate) fn before_commit(error: sqlx::Error) -> sqlx::Error {
    match as_retryable(&error) {
        Some(outage) if is_broken_connection(&error) => with_meaning(error, outage),
        _ => error,
    }
}

/// Marks the error of a statement that may have committed a part of its work, so it is never retryable.
pub(crate) fn after_commit(error: sqlx::Error) -> sqlx::Error {
    match as_retryable(&error) {
        Some(_) if !is_broken_connection(&error) => {
            let unknown = DatabaseError::outcome_unknown(&error);
            with_meaning(error, unknown)
        }
        _ => error,
    }
}

/// Returns an error with the same variant, message and code, which `?` converts to `meaning`.
fn with_meaning(error: sqlx::Error, meaning: DatabaseError) -> sqlx::Error {
    let own = |message, code| GuardError {
        message,
        code,
        error: meaning.into(),
    };
    match error {
        sqlx::Error::Io(cause) => io::Error::new(cause.kind(), own(cause.to_string(), None)).into(),
        sqlx::Error::Database(cause) => {
            let code = cause.code().map(Cow::into_owned);
            sqlx::Error::Database(Box::new(own(cause.message().to_owned(), code)))
        }
        error => error,
    }
}

impl Error {
    /// Returns this error as one of sqlx, which an executor has to return. `?` converts it back.
    pub(crate) fn into_sqlx(self) -> sqlx::Error {
        match self {
            Self::Sql(error) => error,
            error => sqlx::Error::Database(Box::new(GuardError {
                message: error.to_string(),
                code: error.sqlstate().map(|state| state.code().to_owned()),
                error,
            })),
        }
    }

    /// The SQLSTATE that Postgres has for this error.
    fn sqlstate(&self) -> Option<SqlState> {
        match self {
            Self::Refused(refusal) => Some(refusal.reason.facts().sqlstate),
            error if error.needs_new_lease() => Some(SqlState::TokenStale),
            Self::Database(DatabaseError::Conflict(_)) => Some(SqlState::SerializationFailure),
            Self::Database(DatabaseError::OutcomeUnknown(_)) => Some(SqlState::TransactionResolutionUnknown),
            _ => None,
        }
    }
}

/// An error of fencegate inside one of sqlx.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct GuardError {
    message: String,
    code: Option<String>,
    error: Error,
}

impl sqlx::error::DatabaseError for GuardError {
    fn message(&self) -> &str {
        &self.message
    }

    fn code(&self) -> Option<Cow<'_, str>> {
        self.code.as_deref().map(Cow::Borrowed)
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
