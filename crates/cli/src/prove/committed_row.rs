//! The rows that `triggers.sql` reports. A job may change hundreds of thousands, so each one is kept small.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use anyhow::Context;
use serde::{Deserialize, Serialize, Serializer, ser::SerializeStruct};
use serde_json::value::RawValue;

use super::assignment::{Assignment, assignments};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TriggerOperation {
    Insert,
    Update,
    Delete,
}

/// What the rows of one statement and table have in common.
#[derive(Deserialize)]
pub struct RowSource {
    pub table: String,
    pub operation: TriggerOperation,
    /// The columns of the primary key.
    pub key: Vec<String>,
    pub session: i32,
    /// Whether the table is in optional mode, and the write has had no token to check.
    pub lacks_token: bool,
    /// How often all tables had been read until the stop, or `i64::MAX` if that is unknown. Only the stopped
    /// transaction has it, until it retries a compare-and-swap.
    pub scans: Option<i64>,
    statement: String,
    #[serde(skip)]
    assignments: OnceLock<Vec<Assignment>>,
}

/// A row that a committed transaction has changed.
#[derive(Clone)]
pub struct CommittedRow {
    pub source: Arc<RowSource>,
    /// The primary key as text for the report, such as `id 7`. `None` if the table has none.
    pub row: Option<Box<str>>,
    /// For an insert or a delete, a hash of the table and the row, without generated ids and timestamps.
    pub fingerprint: Option<i64>,
    /// Hashes of the addresses of the row's versions.
    pub old_version: Option<i64>,
    pub new_version: Option<i64>,
    /// The JSON of [`Self::columns`].
    pub columns_json: Box<str>,
}

/// The id of the source, the fingerprint, the old and the new version, the primary key and the columns.
#[derive(Deserialize)]
struct RowNotification<'a>(
    i64,
    Option<i64>,
    Option<i64>,
    Option<i64>,
    Option<Box<str>>,
    #[serde(borrow)] &'a RawValue,
);

impl RowSource {
    /// Returns the assignments of the statement, or none if it is not understood.
    pub fn assignments(&self) -> &[Assignment] {
        self.assignments
            .get_or_init(|| assignments(&self.statement).unwrap_or_default())
    }
}

impl CommittedRow {
    pub fn parse(payload: &str, sources: &HashMap<i64, Arc<RowSource>>) -> anyhow::Result<Self> {
        let RowNotification(source, fingerprint, old_version, new_version, row, columns) =
            serde_json::from_str(payload)?;
        let source = sources
            .get(&source)
            .context("a row was reported without its statement")?;
        Ok(Self {
            source: source.clone(),
            row,
            fingerprint,
            old_version,
            new_version,
            columns_json: columns.get().into(),
        })
    }

    /// Returns the old and new values of up to 20 changed columns, cut to 60 characters. There are none if
    /// they do not fit into a notification.
    pub fn columns(&self) -> BTreeMap<String, [Option<String>; 2]> {
        serde_json::from_str(&self.columns_json).unwrap_or_default()
    }

    pub fn has_columns(&self) -> bool {
        &*self.columns_json != "{}"
    }
}

impl Serialize for CommittedRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("CommittedRow", 4)?;
        fields.serialize_field("table", &self.source.table)?;
        fields.serialize_field("operation", &self.source.operation)?;
        fields.serialize_field("row", &self.row)?;
        fields.serialize_field("columns", &self.columns())?;
        fields.end()
    }
}
