//! The interface of the database behind the routes: records, rows, and transactions of both.
//!
//! Each write checks the current token in its own transaction.

pub(crate) mod connect;
pub mod postgres;
pub mod stats;

use std::fmt;

pub use crate::records::merge_patch::{MergeError, MergePatch};
pub use crate::request::idempotency_key::{IdempotencyKey, TransactionOutcome};
pub use crate::request::transaction::{Operation, RecordOperation, RecordState, Transaction};
pub use crate::rows::{
    BulkOperation, Columns, FenceSetting, FenceSource, FindingEffect, Function, FunctionCall, FunctionFence,
    JsonRow, Limits, Reader, Resolution, ResultMemory, RowBatch, RowChange, RowError, RowKey, RowOperation,
    RowPage, RowQuery, RowStore, Served, ServedFinding, ServedOutline, SessionSettings, Table, TableFence,
    Violation, WrittenRows, citus,
};
pub use stats::{BatchObserver, BatchStats, StoreLoad};

use async_trait::async_trait;
use fencegate::{
    DatabaseError, Error, FenceName, RecordKey, Refusal,
    internal::{
        api::bodies::{RecordEntry, rfc3339},
        types::token::TokenDigest,
    },
};
use time::OffsetDateTime;

pub use fencegate::internal::api::store_types::{Condition, Record, Value, Version};

/// A record's metadata, as a list of records returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordInfo {
    /// The record's key.
    pub key: RecordKey,
    /// The record's version, which rises with every write.
    pub version: Version,
    /// Media type of the value.
    pub content_type: String,
    /// The length of the value in bytes.
    pub length: u64,
    /// The time of the last write.
    pub updated_at: OffsetDateTime,
}

impl From<RecordInfo> for RecordEntry {
    fn from(record: RecordInfo) -> Self {
        Self {
            key: record.key.to_string(),
            version: record.version,
            content_type: record.content_type,
            length: record.length,
            updated_at: rfc3339(record.updated_at),
        }
    }
}

/// A change to a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Store this value.
    Put(Value),
    /// Apply this merge patch to the stored JSON, and keep its media type.
    Merge(MergePatch),
    /// Delete the record, if there is one.
    Delete,
}

/// A write of one record under a token.
#[derive(Debug, Clone)]
pub struct Write {
    /// The fence of the record.
    pub fence: FenceName,
    /// The writer's token.
    pub token: TokenDigest,
    /// The record's key.
    pub key: RecordKey,
    /// What to do to the record.
    pub change: Change,
    /// The condition that the record must meet before the write.
    pub condition: Condition,
}

/// The result of a committed write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteResult {
    /// The new version of the record or row; `None` after a delete, a bulk write, a call or a completion.
    pub version: Option<Version>,
    /// Whether the record or row existed before. For a bulk write, whether it inserted no row.
    pub existed: bool,
    /// The key of the row that a [`RowChange::Insert`] has created. For other changes, it is the normalized
    /// key if the request used another spelling, such as `9.0` for `9`.
    pub inserted_key: Option<RowKey>,
    /// The JSON for the caller: rows as they are stored, [`WrittenRows`], or the result of a function.
    pub body: Option<String>,
}

impl WriteResult {
    /// Returns the result of a write whose caller knows the key.
    pub fn new(version: Option<Version>, existed: bool) -> Self {
        Self {
            version,
            existed,
            inserted_key: None,
            body: None,
        }
    }
}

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

/// The gateway's storage for records, and through [`RowStore`] for rows.
#[async_trait]
pub trait Store: RowStore + fmt::Debug {
    /// Describes the database and its address, without credentials.
    fn describe(&self) -> String;

    /// Migrates the schema to this version of fencegate.
    async fn migrate(&self) -> Result<(), StoreError>;

    /// Checks that the database responds, and has fencegate's schema.
    async fn check(&self) -> Result<(), StoreError>;

    /// Lists up to `limit` records of a fence, in the byte order of their keys. Only keys that start with
    /// `prefix` and sort after `after` are included.
    async fn records(
        &self,
        fence: &FenceName,
        prefix: &str,
        after: &str,
        limit: u32,
    ) -> Result<Vec<RecordInfo>, StoreError>;

    /// Returns a record, or `None` if it does not exist.
    async fn read(&self, fence: &FenceName, key: &RecordKey) -> Result<Option<Record>, StoreError>;

    /// Writes a record if the token is current and the condition is met. This is [`Store::transact`] with one
    /// operation.
    async fn write(&self, write: Write) -> Result<WriteResult, StoreError> {
        match self.transact(&write.into(), None).await {
            Ok(outcome) => match <[_; 1]>::try_from(outcome.written) {
                Ok([written]) => Ok(written),
                _ => Err(DatabaseError::Corrupt("several answers to one write".into()).into()),
            },
            Err(StoreError::Operation { error, .. }) => Err(*error),
            Err(error) => Err(error),
        }
    }

    /// Writes records and rows of several fences atomically. A retry with the same idempotency key returns
    /// the first response, even if its tokens are stale by now.
    ///
    /// # Errors
    /// If the commit was not confirmed, returns an error for which [`StoreError::is_outcome_unknown`] is
    /// true. After any other error, nothing was written and nothing will be.
    ///
    /// # Cancel safety
    /// If the future is dropped, the transaction may or may not commit.
    async fn transact(
        &self,
        transaction: &Transaction,
        key: Option<&IdempotencyKey>,
    ) -> Result<TransactionOutcome, StoreError>;

    /// Deletes expired idempotency keys, and returns their number.
    async fn delete_expired_keys(&self) -> Result<u64, StoreError>;

    /// Returns whether concurrent writes share a commit. Otherwise each one waits for those before it.
    fn has_group_commit(&self) -> bool {
        false
    }

    /// Returns how busy the store is.
    fn load(&self) -> StoreLoad {
        StoreLoad::default()
    }

    /// Registers a callback for each batch of writes, if the store writes in batches. Calls after the first
    /// are ignored.
    fn observe_batches(&self, _observer: BatchObserver) {}
}
