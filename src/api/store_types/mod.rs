//! The types of records and rows that the store shares with the gateway's client.

mod row_key;

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use time::OffsetDateTime;

pub use self::row_key::RowKey;

/// The version of a record or a row. Use it in [`Condition::Version`] to write only if no other write has
/// changed what you have read.
///
/// A record's version rises with every write, so no two states of a record have the same version.
///
/// A row's version is a hash of its columns, so you can only compare it for equality. If the row gets its old
/// values back, the old version returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub i64);

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Serializes the version as a string, because it can exceed 2^53, where JSON parsers round numbers.
impl Serialize for Version {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Version {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Self).map_err(D::Error::custom)
    }
}

/// The value of a record: its bytes and their media type.
#[derive(Clone, PartialEq, Eq)]
pub struct Value {
    /// The content of the record.
    pub bytes: Vec<u8>,
    /// The media type of the bytes, for example `application/json`.
    pub content_type: String,
}

/// Shows only the length and the media type, because values may be secret or long.
impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Value({} bytes of {})", self.bytes.len(), self.content_type)
    }
}

/// A record, which is a value that the gateway stores under a fence and a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The stored bytes and their media type.
    pub value: Value,
    /// The record's version, which rises with every write.
    pub version: Version,
    /// The time of the last write.
    pub updated_at: OffsetDateTime,
}

/// A condition on the current state of a record or a row, for optimistic concurrency. If the condition is not
/// met, the write fails and changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// Write unconditionally.
    Always,
    /// Write only if the record or row does not exist.
    Absent,
    /// Write only if the record or row exists.
    Present,
    /// Write only if the record or row exists, and has this version.
    Version(Version),
}

impl Condition {
    /// Returns whether a record or row with this version meets the condition. Pass `None` if it does not
    /// exist.
    pub fn holds(self, version: Option<Version>) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => version.is_none(),
            Self::Present => version.is_some(),
            Self::Version(wanted) => version == Some(wanted),
        }
    }
}

/// The numbers of rows that a bulk write has inserted and updated. Duplicates that were ignored count as
/// neither.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct WrittenRows {
    /// The number of new rows.
    pub inserted: usize,
    /// The number of rows that existed, and were updated.
    pub updated: usize,
}
