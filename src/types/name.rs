//! Names of fences and keys of records. They are validated once, when they are parsed, and are cheap to
//! clone.

use std::{fmt, str::FromStr, sync::Arc};

use icu_normalizer::ComposingNormalizerBorrowed;

use crate::text;

/// The name of a fence: 1 to 200 bytes of UTF-8 without `/` or control characters, and not `.` or `..`.
///
/// Create one with `parse` or `try_from`, which return a [`NameError`] for an invalid name. A slash is not
/// allowed, because it would put the queue of `a/b` inside that of `a`. Write `invoices:2026-11` instead.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FenceName(Arc<str>);

/// The key of a record: 1 to 1,024 bytes of UTF-8 without control characters.
///
/// Create one with `parse` or `try_from`, which return a [`NameError`] for an invalid key. A key may contain
/// slashes. No segment may be `.` or `..`, because HTTP clients resolve such segments before they send the
/// request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey(Arc<str>);

impl FenceName {
    /// The maximum length of a name, in bytes.
    pub const MAX_LENGTH: usize = 200;

    /// Returns the spelling that the user probably meant, if it differs from this one: without surrounding
    /// white space, and with composed letters (NFC). It looks the same, but names another lock.
    #[doc(hidden)]
    pub fn usual_spelling(&self) -> Option<String> {
        let usual = ComposingNormalizerBorrowed::new_nfc().normalize(text::trim(&self.0));
        (*usual != *self.0 && !usual.is_empty()).then(|| usual.into_owned())
    }

    /// Returns what the names of all slots of this semaphore begin with.
    #[doc(hidden)]
    pub fn slot_prefix(&self) -> String {
        format!("{self}.slot-")
    }

    /// Returns the key of the local queue for the slots up to this one. The key ends with a slash, so it
    /// cannot collide with a fence's name.
    pub(crate) fn queue_of_slots(&self) -> Self {
        Self(format!("{self}/").into())
    }
}

impl RecordKey {
    /// The maximum length of a key, in bytes.
    pub const MAX_LENGTH: usize = 1024;
}

impl FromStr for FenceName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        const NAME_KIND: &str = "a fence name";
        check(NAME_KIND, text, Self::MAX_LENGTH)?;
        if text.contains('/') {
            return Err(NameError::Slash);
        }
        if is_dots(text) {
            return Err(NameError::Dots(NAME_KIND));
        }
        Ok(Self(text.into()))
    }
}

impl FromStr for RecordKey {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        const NAME_KIND: &str = "a record key";
        check(NAME_KIND, text, Self::MAX_LENGTH)?;
        if text.split('/').any(is_dots) {
            return Err(NameError::Dots(NAME_KIND));
        }
        Ok(Self(text.into()))
    }
}

fn is_dots(segment: &str) -> bool {
    segment == "." || segment == ".."
}

fn check(what: &'static str, text: &str, longest: usize) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty(what));
    }
    if text.len() > longest {
        return Err(NameError::TooLong {
            what,
            longest,
            length: text.len(),
        });
    }
    if text.chars().any(char::is_control) {
        return Err(NameError::Control(what));
    }
    Ok(())
}

macro_rules! text {
    ($name:ident) => {
        impl $name {
            /// Returns the text as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl TryFrom<&str> for $name {
            type Error = NameError;

            fn try_from(text: &str) -> Result<Self, NameError> {
                text.parse()
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;

            fn try_from(text: String) -> Result<Self, NameError> {
                text.parse()
            }
        }

        impl TryFrom<&$name> for $name {
            type Error = NameError;

            fn try_from(name: &$name) -> Result<Self, NameError> {
                Ok(name.clone())
            }
        }
    };
}
text!(FenceName);
text!(RecordKey);

/// The error for a string that is not a valid [`FenceName`] or [`RecordKey`].
///
/// The `&'static str` in a variant says which of the two was parsed: "a fence name" or "a record key".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The text is empty.
    #[error("{0} must not be empty")]
    Empty(&'static str),
    /// The text is too long.
    #[error("{what} must have at most {longest} bytes of UTF-8, but this one has {length}")]
    TooLong {
        /// What was parsed: "a fence name" or "a record key".
        what: &'static str,
        /// The limit in bytes.
        longest: usize,
        /// The length of the text in bytes.
        length: usize,
    },
    /// The text has a control character, such as a line end or NUL.
    #[error("{0} must not contain control characters, such as a line end or a NUL")]
    Control(&'static str),
    /// The name of a fence has a slash.
    #[error(
        "a fence name must not contain a slash: write invoices:2026-11, and keep the slashes for record keys"
    )]
    Slash,
    /// The text is `.` or `..`, or has such a segment.
    #[error(
        "{0} must not be \".\" or \"..\", or have such a segment, because HTTP clients remove those from a \
         path"
    )]
    Dots(&'static str),
}

/// Lets you pass a [`FenceName`] to functions that take any `TryInto<FenceName>`.
impl From<std::convert::Infallible> for NameError {
    fn from(never: std::convert::Infallible) -> Self {
        match never {}
    }
}
