//! What a store does for the tables and functions that a gateway serves.

use std::sync::Arc;

use async_trait::async_trait;
use fencegate::client::RowKey;

use crate::model::{
    Function, JsonRow, Limits, Reader, RowPage, RowQuery, Served, ServedFinding, ServedOutline,
    SessionSettings, StoreError, Table,
};

/// Checks and reads the user's tables. The default methods are those of a store that cannot serve any.
///
/// [`Store::transact`](crate::store::Store::transact) writes rows, because they can share a transaction with
/// records.
#[async_trait]
pub trait RowStore: Send + Sync {
    /// Sets what the sessions for rows and functions begin with. Only the first call counts.
    fn set_session_settings(&self, _settings: SessionSettings) {}

    /// Checks whether these tables and functions can be served, and returns the findings about all of them.
    ///
    /// # Errors
    /// Returns [`StoreError::Database`] if the catalog cannot be read.
    async fn check_served(
        &self,
        _tables: &[Arc<Table>],
        _functions: &[Arc<Function>],
    ) -> Result<Vec<ServedFinding>, StoreError> {
        Ok(Vec::new())
    }

    /// Returns a summary of this table or function, which may come from a cache.
    async fn outline(&self, _served: Served<'_>) -> Result<ServedOutline, StoreError> {
        Ok(ServedOutline::default())
    }

    /// Returns a row of the fence. Like a list, it fails with [`StoreError::Refused`] for a stale token.
    async fn read_row(
        &self,
        table: &Table,
        _reader: Reader<'_>,
        _key: &RowKey,
        _limits: Limits,
    ) -> Result<Option<JsonRow>, StoreError> {
        Err(table.needs_postgres().into())
    }

    /// Returns a page of the fence's rows. It ends early where it would pass [`Limits::max_length`].
    async fn list_rows(
        &self,
        table: &Table,
        _reader: Reader<'_>,
        _query: &RowQuery,
        _limits: Limits,
    ) -> Result<RowPage, StoreError> {
        Err(table.needs_postgres().into())
    }
}
