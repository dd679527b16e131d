//! The interface of the database behind the routes: records, rows, and transactions of both.
//!
//! Each write checks the current token in its own transaction.

mod attempts;
pub(crate) mod connect;
mod pending_transaction;
pub mod postgres;
mod row_store;
mod sqlite;

use std::fmt;

use async_trait::async_trait;
use fencegate::{DatabaseError, FenceName, RecordKey};

pub use self::row_store::RowStore;
pub use crate::model::*;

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
    fn has_batches(&self) -> bool {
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
