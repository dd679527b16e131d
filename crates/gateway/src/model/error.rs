//! The error of a request to the store.

use fencegate::{DatabaseError, Error, FenceName, Refusal, client::Version};

use super::{MergeError, RowError};

/// Why a request to the store has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The token may not write. Nothing was changed.
    #[error(transparent)]
    Refused(Box<Refusal>),
    /// The record does not meet the condition. Nothing was changed.
    #[error("condition not met: the record {}", match current {
        Some(version) => format!("has version {version}"),
        None => "does not exist".into(),
    })]
    Condition {
        /// The record's current version, or `None` if there is no record.
        current: Option<Version>,
    },
    /// An operation's fence has no token. Nothing was changed.
    #[error("an operation writes under {0}, and the request has no token for it")]
    TokenMissing(FenceName),
    /// The transaction tried to complete a lease that is not a scheduled run. Nothing was changed.
    #[error("this lease has no scheduled time: only a run of once_for can be completed")]
    NotScheduled,
    /// The transaction tried to complete a run that an earlier transaction has completed. Nothing was
    /// changed.
    #[error("the job is done already: an earlier transaction of this run has completed it, so do not retry")]
    AlreadyCompleted,
    /// The idempotency key belongs to another request. Nothing was changed.
    #[error(
        "a request with this idempotency key has committed, and this one differs from it, if only in the \
         spelling of its JSON. If this is a retry, its write has succeeded. For a new write, use a new key"
    )]
    KeyReused,
    /// A request with the same idempotency key is running. Nothing was changed by this one.
    #[error("a request with this idempotency key is still running: repeat this one later")]
    KeyInFlight,
    /// The record cannot be patched. Nothing was changed.
    #[error(transparent)]
    Merge(#[from] MergeError),
    /// A row cannot be written or read. Nothing was changed.
    #[error(transparent)]
    Row(#[from] RowError),
    /// One operation of a transaction failed, so nothing was changed.
    #[error("operation {index}, under {fence}: {error}")]
    Operation {
        /// The operation's index, from 0.
        index: usize,
        /// The operation's fence.
        fence: FenceName,
        /// The cause of the failure.
        error: Box<StoreError>,
    },
    /// One row of a bulk write failed, so nothing was changed.
    #[error("row {index}: {error}")]
    BulkRow {
        /// The row's index, from 0.
        index: usize,
        /// The cause of the failure.
        error: Box<StoreError>,
    },
    /// Another transaction held a lock until the request's timeout or a `lock_timeout`. Nothing was changed.
    #[error("another transaction holds a lock that this request needs")]
    Locked,
    /// The statement was cancelled at the request's timeout. Nothing was changed.
    #[error("the statement did not finish in time, and was cancelled")]
    TimedOut,
    /// Postgres cancelled the statement, with this message. Nothing was changed.
    #[error("{0}")]
    Cancelled(String),
    /// The commit was not confirmed, and may have happened. It is no longer running, so a read shows the
    /// final result. In contrast, after [`DatabaseError::OutcomeUnknown`] the commit may still happen later.
    #[error("the database did not confirm the commit, which may have happened: {0}")]
    Unconfirmed(String),
    /// The [`ResultMemory`] is full. Nothing was changed.
    #[error(
        "the gateway has reached its memory limit for bodies, because clients have not read their results yet"
    )]
    TooManyResults,
    /// Citus manages this table of fencegate's, which must stay on the coordinator. Nothing was changed.
    #[error(
        "Citus manages {0}, and fencegate's tables have to stay on the coordinator: run \
         `select undistribute_table('{0}')`"
    )]
    Distributed(String),
    /// The database failed.
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

impl StoreError {
    /// Returns the cause inside [`Self::Operation`] or [`Self::BulkRow`]. Any other error is its own cause.
    pub fn cause(&self) -> &Self {
        match self {
            Self::Operation { error, .. } | Self::BulkRow { error, .. } => error.cause(),
            error => error,
        }
    }

    /// Returns whether a record or a row did not meet its condition.
    pub fn is_unmet_condition(&self) -> bool {
        matches!(
            self.cause(),
            Self::Condition { .. } | Self::Row(RowError::Condition { .. })
        )
    }

    /// Returns whether the write may have happened.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(
            self.cause(),
            Self::Unconfirmed(_) | Self::Database(DatabaseError::OutcomeUnknown(_))
        )
    }

    /// Returns `true` if nothing was changed and the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self.cause() {
            Self::Database(error) => error.is_retryable(),
            Self::KeyInFlight | Self::Locked | Self::TooManyResults => true,
            _ => false,
        }
    }
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(refusal) => Self::Refused(refusal),
            Error::Database(error) => Self::Database(error),
            other => Self::Database(DatabaseError::Refused(other.to_string())),
        }
    }
}

impl From<sqlx::Error> for StoreError {
    fn from(error: sqlx::Error) -> Self {
        use fencegate::internal::database::SqlState;

        match (SqlState::of(&error), error.as_database_error()) {
            (Some(SqlState::LockNotAvailable), _) => Self::Locked,
            (Some(SqlState::QueryCancelled), Some(cause)) => Self::Cancelled(cause.message().to_owned()),
            _ => Self::Database(error.into()),
        }
    }
}
