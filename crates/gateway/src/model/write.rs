//! A write of a record, its result, and a record's metadata.

use fencegate::{
    FenceName, RecordKey,
    client::{Condition, RecordEntry, RowKey, Value, Version},
    internal::{api::bodies::rfc3339, types::token::TokenDigest},
};
use time::OffsetDateTime;

use super::MergePatch;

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
