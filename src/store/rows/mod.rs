//! Rows of the user's own tables, read and written by their primary key.

mod key;
mod table;

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde_json::value::RawValue;

pub use self::{
    key::RowKey,
    table::{Table, TableFence},
};
use super::{Condition, Version, WriteResult};
use crate::name::FenceName;

/// Values by the name of their column. They keep their JSON text, so that no number is rounded.
#[derive(Clone, Default)]
pub struct Columns(pub BTreeMap<String, Box<RawValue>>);

/// Values may be secret.
impl fmt::Debug for Columns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// A change to a row.
#[derive(Debug, Clone)]
pub enum RowChange {
    /// Insert a row, whose key may be generated.
    Insert(Columns),
    /// Insert or replace the row. The other columns get their defaults.
    Put(RowKey, Columns),
    /// Set these columns of the row.
    Patch(RowKey, Columns),
    /// Delete the row, if there is one.
    Delete(RowKey),
}

impl RowChange {
    /// The key of the row, unless it is new.
    pub fn key(&self) -> Option<&RowKey> {
        match self {
            Self::Insert(_) => None,
            Self::Put(key, _) | Self::Patch(key, _) | Self::Delete(key) => Some(key),
        }
    }

    /// The columns that are written.
    pub fn columns(&self) -> impl Iterator<Item = (&str, &RawValue)> {
        let columns = match self {
            Self::Insert(columns) | Self::Put(_, columns) | Self::Patch(_, columns) => Some(&columns.0),
            Self::Delete(_) => None,
        };
        let columns = columns.into_iter().flatten();
        columns.map(|(name, value)| (name.as_str(), &**value))
    }
}

/// One write of a row.
#[derive(Debug, Clone)]
pub struct RowOperation {
    /// The fence of the row.
    pub fence: FenceName,
    /// Its table.
    pub table: Arc<Table>,
    /// The change.
    pub change: RowChange,
    /// The condition, checked after the operations before this one.
    pub condition: Condition,
}

impl RowOperation {
    /// Returns the key of the written row, as in a path.
    pub fn written_key(&self, written: &WriteResult) -> String {
        let key = self.change.key().or(written.inserted_key.as_ref());
        key.map(RowKey::to_string).unwrap_or_default()
    }
}

/// A row that was read.
pub struct JsonRow {
    /// A JSON object of all columns.
    pub json: Vec<u8>,
    /// A hash of that object.
    pub version: Version,
}

/// Why a row could not be written or read. Nothing was changed.
///
/// The texts are for the caller, and not for logs: they may quote the caller's values.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RowError {
    /// The table cannot be served.
    #[error("table {table} cannot be served: {reason}")]
    Unusable {
        /// The operator's name for it.
        table: String,
        /// The cause and its remedy.
        reason: String,
    },
    /// The fence has no such row.
    #[error("the table has no row with this key under this fence")]
    Absent,
    /// The row does not meet the condition.
    #[error("condition not met: the row {}", match current {
        Some(version) => format!("has version {version}"),
        None => "does not exist".into(),
    })]
    Condition {
        /// Its version; `None` if there is no row.
        current: Option<Version>,
    },
    /// The request names another fence than the row's.
    #[error("{0}")]
    OtherFence(String),
    /// A column is unknown, or its value does not fit.
    #[error("{0}")]
    Invalid(String),
    /// A constraint or a trigger refused the write.
    #[error("{0}")]
    Constraint(String),
    /// A put found no row, and then its new row violated a unique constraint.
    #[error("{0}")]
    Duplicate(String),
    /// The statement left the row out.
    #[error("a trigger, a rule or a policy of the table has skipped the write, so nothing was changed")]
    Skipped,
    /// A grant or a policy does not let the gateway's role do this.
    #[error("{0}: the table's owner has to allow it to the gateway's database role")]
    Forbidden(String),
    /// The row is longer than the reader allows.
    #[error("the row has more than {0} bytes as JSON")]
    TooLong(usize),
}

/// Returns the text of a JSON string, number or boolean.
pub(crate) fn scalar_text(value: &RawValue) -> Option<String> {
    match value.get().bytes().next()? {
        b'"' => serde_json::from_str(value.get()).ok(),
        b'{' | b'[' | b'n' => None,
        _ => Some(value.get().to_owned()),
    }
}
