//! The check that a request names no fence but its own. One row, many rows, transactions and function calls all
//! use it.
//!
//! It runs in the gateway, because Postgres may evaluate a constraint or an index expression while it plans a
//! statement, before any condition of that statement. A value that passes is replaced by the fence's name, so
//! the user's SQL never sees a caller's own text in a fence column or a fence argument.

use uuid::Uuid;

use super::types::{TypeOid, Types};
use crate::{
    name::FenceName,
    store::{RowError, Violation},
};

/// The bytes that `atttypmod` adds to the length of a `varchar`.
const LENGTH_HEADER: i32 = 4;

/// A type that can name a fence. Each of its values has one text, so no two fences mean the same value.
#[derive(Clone, Copy)]
pub(super) enum FenceType {
    Text,
    Integer { max: i64 },
    Uuid,
}

impl FenceType {
    pub(super) fn of(types: &Types, oid: TypeOid) -> Option<Self> {
        match types.name(oid) {
            "text" | "character varying" => Some(Self::Text),
            "smallint" => Some(Self::Integer { max: i16::MAX.into() }),
            "integer" => Some(Self::Integer { max: i32::MAX.into() }),
            "bigint" => Some(Self::Integer { max: i64::MAX }),
            "uuid" => Some(Self::Uuid),
            _ => None,
        }
    }

    /// Returns whether Postgres prints a value as this name. The error is a sentence without its subject.
    fn prints_as(self, text: &str, name: &str) -> Result<bool, &'static str> {
        match self {
            Self::Text => Ok(text == name),
            Self::Integer { max } => match text.trim_ascii().parse::<i64>() {
                Ok(number) if (-max - 1..=max).contains(&number) => Ok(number.to_string() == name),
                _ => Err("names the fence, which must be an integer that fits its type"),
            },
            Self::Uuid => match Uuid::try_parse(&text.replace(['-', '{', '}'], "")) {
                Ok(uuid) => Ok(uuid.to_string() == name),
                Err(_) => Err("names the fence, which must be a UUID"),
            },
        }
    }
}

/// A fence column or a fence argument.
pub(super) struct FenceField<'a> {
    /// `column` or `argument`.
    pub noun: &'static str,
    pub name: &'a str,
    pub fence_type: FenceType,
    /// `atttypmod` of a column, or -1.
    pub modifier: i32,
}

impl FenceField<'_> {
    /// Checks that a value names the request's fence, and returns the text to send in its place.
    pub(super) fn check<'f>(&self, text: Option<&str>, fence: &'f FenceName) -> Result<&'f str, RowError> {
        let violation = |reason| Violation::of_named(self.noun, self.name, reason);
        let fence = fence.as_str();
        let is_own = text.map_or(Ok(false), |text| self.fence_type.prints_as(text, fence));
        if !is_own.map_err(|reason| RowError::Invalid(violation(reason)))? {
            return Err(RowError::OtherFence(violation(
                "must be the fence of the path, in the spelling of its type: leave it out, and check the \
                 fence's name",
            )));
        }
        // A `varchar` drops spaces that do not fit, and what remains is the name of another fence.
        let max_length = usize::try_from(self.modifier - LENGTH_HEADER);
        if max_length.is_ok_and(|max_length| fence.chars().count() > max_length) {
            return Err(RowError::Invalid(violation("is too short for the fence's name")));
        }
        Ok(fence)
    }
}
