//! What a request does with rows, and what it gets back.

use std::{sync::Arc, time::Duration};

use fencegate::client::{Condition, RowKey, Version};
use fencegate::{FenceName, internal::types::token::TokenDigest};
use serde_json::value::RawValue;

use super::{BulkRows, Columns, FenceSetting, Function, Members, Table, TableFence, WriteResult};

/// A table or a function that a request uses.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Served<'a> {
    /// A table or a view.
    Table(&'a Table),
    /// A function.
    Function(&'a Function),
}

impl Served<'_> {
    /// Returns the name that requests use for the table or the function.
    pub fn name(&self) -> &str {
        match self {
            Self::Table(table) => &table.name,
            Self::Function(function) => &function.name,
        }
    }
}

/// A summary of a table or a function, which the gateway uses to list it and to check the headers of a
/// request. Its lists of columns, except `key`, leave out the fence column.
#[derive(Debug, Default)]
pub struct ServedOutline {
    /// The name of its schema.
    pub schema: String,
    /// A table's fence, which may come from its protection.
    pub fence: Option<TableFence>,
    /// The columns of a table's key.
    pub key: Vec<String>,
    /// The time zone of a table's defaults and triggers.
    pub time_zone: String,
    /// The columns or arguments in which a time without an offset is read as UTC.
    pub zoned: Vec<String>,
    /// The columns that have a default, and hold a date or a timestamp without a zone.
    pub local_defaults: Vec<String>,
    /// The columns that have a default, and may be null.
    pub nullable_defaults: Vec<String>,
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
    /// Returns the key of the row, or `None` for an insert.
    pub fn key(&self) -> Option<&RowKey> {
        match self {
            Self::Insert(_) => None,
            Self::Put(key, _) | Self::Patch(key, _) | Self::Delete(key) => Some(key),
        }
    }

    /// Returns the columns that are written, with their values.
    pub fn members(&self) -> Members<'_> {
        match self {
            Self::Insert(columns) | Self::Put(_, columns) | Self::Patch(_, columns) => columns.members(),
            Self::Delete(_) => Members::default(),
        }
    }
}

/// One write of a row.
#[derive(Debug, Clone)]
pub struct RowOperation {
    /// The fence of the row.
    pub fence: FenceName,
    /// The table of the row.
    pub table: Arc<Table>,
    /// What to do to the row.
    pub change: RowChange,
    /// For each value of the change's key, whether it was a JSON number. Empty for a key from a path.
    pub key_is_number: Vec<bool>,
    /// The condition, checked after the operations before this one.
    pub condition: Condition,
}

impl RowOperation {
    /// Returns the key of the written row, encoded as in a URL's path.
    pub fn written_key(&self, written: &WriteResult) -> String {
        let key = written.inserted_key.as_ref().or(self.change.key());
        key.map(RowKey::to_string).unwrap_or_default()
    }
}

/// An atomic write of many rows of one table.
#[derive(Debug, Clone)]
pub struct BulkOperation {
    /// The fence of the rows.
    pub fence: FenceName,
    /// The table of the rows.
    pub table: Arc<Table>,
    /// The rows, in the order of the request.
    pub rows: BulkRows,
    /// What to do if a row already exists. With `None`, an existing row fails the write.
    pub resolution: Option<Resolution>,
    /// The unique columns by which existing rows are found; `None` for the primary key.
    pub on_conflict: Option<Vec<String>>,
}

/// What a bulk write does to a row that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// Updates the columns that the body has.
    Merge,
    /// Leaves the row as it is.
    Ignore,
}

/// Who reads rows.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a> {
    /// The name of the client.
    pub client: &'a str,
    /// The fence of the rows.
    pub fence: &'a FenceName,
    /// The token, if the read is fenced.
    pub token: Option<TokenDigest>,
}

/// A row that was read.
pub struct JsonRow {
    /// A JSON object of all columns.
    pub json: String,
    /// A hash of that object.
    pub version: Version,
}

/// The limits of a request for rows.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// How long the request may take before its statement is cancelled.
    pub timeout: Duration,
    /// The maximum length of the result's JSON, in bytes.
    pub max_length: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(20),
            max_length: 4 << 20,
        }
    }
}

/// The operator's settings for the sessions that read or write rows, or call functions. They override the
/// defaults of the server, the database and the role.
#[derive(Debug, Clone, Default)]
pub struct SessionSettings {
    /// `TimeZone` of Postgres.
    pub time_zone: Option<String>,
    /// `DateStyle` of Postgres.
    pub date_style: Option<String>,
    /// The setting that gets the fence of each operation, without its prefix.
    pub fence_setting: Option<FenceSetting>,
}

/// Returns the text of a JSON string, number or boolean.
pub(crate) fn scalar_text(value: &RawValue) -> Option<String> {
    match value.get().bytes().next()? {
        b'"' => serde_json::from_str(value.get()).ok(),
        b'{' | b'[' | b'n' => None,
        _ => Some(value.get().to_owned()),
    }
}
