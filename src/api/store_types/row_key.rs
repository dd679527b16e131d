//! Primary keys of rows. For paging, the same type also holds the position of a row in a sort order.

use std::{fmt, str::FromStr};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Characters that are encoded in a value of a key.
const ENCODED_IN_VALUES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b':')
    .remove(b'@');

/// The primary key of a row: the text of each of its columns, in the order of the key.
///
/// `Display` and `FromStr` use the form that the key has in a URL's path: percent-encoded values, separated
/// by slashes. Parsing fails with [`std::str::Utf8Error`] if a decoded value is not UTF-8.
///
/// ```
/// use fencegate::client::RowKey;
///
/// let key = RowKey::new(7).and("a/b");
/// assert_eq!(key.values(), ["7", "a/b"]);
/// assert_eq!(key.to_string(), "7/a%2Fb");
/// assert_eq!("7/a%2Fb".parse(), Ok(key));
/// ```
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey(#[doc(hidden)] pub Vec<String>);

impl RowKey {
    /// Creates a key from the value of its first column. For a composite key, add the other columns with
    /// [`RowKey::and`].
    pub fn new(value: impl fmt::Display) -> Self {
        Self(vec![value.to_string()])
    }

    /// Adds the value of the next column of a composite key.
    pub fn and(mut self, value: impl fmt::Display) -> Self {
        self.0.push(value.to_string());
        self
    }

    /// Returns the text of each column, without percent-encoding.
    pub fn values(&self) -> &[String] {
        &self.0
    }
}

impl fmt::Display for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, value) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "/" };
            write!(f, "{separator}{}", utf8_percent_encode(value, ENCODED_IN_VALUES))?;
        }
        Ok(())
    }
}

impl FromStr for RowKey {
    type Err = std::str::Utf8Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let decode = |value| Ok(percent_decode_str(value).decode_utf8()?.into_owned());
        text.split('/').map(decode).collect::<Result<_, _>>().map(Self)
    }
}
