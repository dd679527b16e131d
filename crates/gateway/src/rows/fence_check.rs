//! Checks that the values of a request name no fence but the request's own. Single rows, bulk writes,
//! transactions and function calls all use this check.
//!
//! The check runs in the gateway, because Postgres may evaluate a constraint or an index expression while it
//! plans a statement, before any condition of that statement. A value that passes is replaced by the fence's
//! own text, so the user's SQL never sees a caller's spelling in a fence column or a fence argument.
//!
//! Only Postgres can compute a generated fence column, so `generated_fence` checks its inputs there.
//!
//! Foreign keys are not checked, so a row can refer to a row of another fence.

use std::borrow::Cow;

use fencegate::FenceName;
use uuid::Uuid;

use super::types::{TypeOid, Types};
use crate::model::{FenceSource, RowError, Violation};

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

    /// Returns the canonical text of a value, as Postgres would print it. The error describes what a valid
    /// value is, such as "a UUID".
    fn print(self, text: &str) -> Result<Cow<'_, str>, &'static str> {
        match self {
            Self::Text => Ok(text.into()),
            Self::Integer { max } => match text.trim_ascii().parse::<i64>() {
                Ok(number) if (-max - 1..=max).contains(&number) => Ok(number.to_string().into()),
                _ => Err("an integer that fits its type"),
            },
            Self::Uuid => match Uuid::try_parse(&text.replace(['-', '{', '}'], "")) {
                Ok(uuid) => Ok(uuid.to_string().into()),
                Err(_) => Err("a UUID"),
            },
        }
    }
}

/// A fence column or a fence argument.
pub(super) struct FenceField<'a> {
    /// `column` or `argument`.
    pub noun: &'static str,
    pub source: &'a FenceSource,
    pub fence_type: FenceType,
    /// `atttypmod` of a column, or -1.
    pub modifier: i32,
}

impl FenceField<'_> {
    /// Returns the text that the field has under a fence. It is the inverse of `fencegate.row_fence`.
    ///
    /// Fails if no value of the field's type can name this fence. Otherwise the request would find no rows,
    /// and seem to succeed.
    pub(super) fn text_of<'f>(&self, fence: &'f FenceName) -> Result<&'f str, RowError> {
        let prefix = &self.source.prefix;
        let Some(text) = fence
            .as_str()
            .strip_prefix(prefix)
            .filter(|text| !text.is_empty())
        else {
            return Err(RowError::OtherFence(self.violation(&format!(
                "cannot name the fence {fence:?}: use the prefix {prefix:?}, followed by the {}'s value",
                self.noun
            ))));
        };
        let printed = self.fence_type.print(text);
        let printed = printed.map_err(|expected| self.wrong_type(text, expected))?;
        if printed != text {
            return Err(RowError::OtherFence(self.violation(&format!(
                "cannot name the fence {fence:?}: spell it \"{prefix}{printed}\", as Postgres does"
            ))));
        }
        // A `varchar` drops spaces that do not fit, and what remains is the name of another fence.
        let max_length = usize::try_from(self.modifier - LENGTH_HEADER);
        if max_length.is_ok_and(|max_length| text.chars().count() > max_length) {
            return Err(RowError::Invalid(
                self.violation("is too short for the fence's name"),
            ));
        }
        Ok(text)
    }

    /// Checks that a caller's value equals `own_text`, the result of [`Self::text_of`]. Other spellings of
    /// the same value pass, such as `07` for the integer `7`.
    pub(super) fn check(&self, text: Option<&str>, own_text: &str) -> Result<(), RowError> {
        match text.map(|text| self.fence_type.print(text)) {
            Some(Ok(printed)) if printed == own_text => Ok(()),
            Some(Err(expected)) => Err(RowError::Invalid(
                self.violation(&format!("names the fence, which must be {expected}")),
            )),
            _ => Err(RowError::OtherFence(self.violation(&format!(
                "must be {own_text:?} under the fence of the path: leave it out, and check the fence's name"
            )))),
        }
    }

    /// Returns the error for a fence whose name is not a valid value of the field's type. If another prefix
    /// would make it valid, the error suggests that prefix.
    fn wrong_type(&self, text: &str, expected: &str) -> RowError {
        let prefix = &self.source.prefix;
        let mut reason = format!("names the fence, which must be {expected}");
        if !prefix.is_empty() {
            reason += &format!(" after the prefix {prefix:?}");
        }
        let mut splits = text
            .match_indices([':', '-', '_', '.'])
            .map(|(index, _)| text.split_at(index + 1));
        if let Some((head, value)) = splits.find(|(_, value)| self.fence_type.print(value).is_ok()) {
            reason += &format!(": use the fence \"{prefix}{value}\", or set fence-prefix={prefix}{head}");
        }
        RowError::Invalid(self.violation(&reason))
    }

    fn violation(&self, reason: &str) -> Box<Violation> {
        Violation::of_named(self.noun, &self.source.name, reason)
    }
}
