//! JSON merge patches (RFC 7396).
//!
//! Members that a patch does not name keep their stored text, so a number of thirty digits keeps all of them.

use std::{borrow::Cow, collections::BTreeMap, fmt, io};

use serde_json::{Deserializer, Serializer, value::RawValue};

/// A merge patch: JSON that is nested no deeper than `serde_json` reads values.
#[derive(Clone)]
pub struct MergePatch {
    text: Box<RawValue>,
    max_length: usize,
}

/// Why a merge patch cannot be parsed or applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MergeError {
    /// The patch is not JSON.
    #[error("the patch is not JSON: {0}")]
    Patch(String),
    /// There is no record.
    #[error("there is no record to patch: put one first")]
    Absent,
    /// The stored value is not JSON.
    #[error("the stored value is not JSON, so it cannot be patched: put a new one")]
    NotJson,
    /// The patched value is too long.
    #[error("the patched value would have {length} bytes, and the limit is {longest}")]
    TooLong {
        /// Its length in bytes.
        length: usize,
        /// The limit in bytes.
        longest: usize,
    },
}

impl MergePatch {
    /// Parses a patch. The patched value may have up to `max_length` bytes.
    ///
    /// # Errors
    /// Returns [`MergeError::Patch`] if the text is not JSON, or is nested too deeply.
    pub fn new(text: &[u8], max_length: usize) -> Result<Self, MergeError> {
        let not_json = |error: serde_json::Error| MergeError::Patch(error.to_string());
        // `RawValue` accepts any depth. This pass does not, and unlike a `Value` it keeps nothing in memory.
        serde_transcode::transcode(
            &mut Deserializer::from_slice(text),
            &mut Serializer::new(io::sink()),
        )
        .map_err(not_json)?;
        Ok(Self {
            text: serde_json::from_slice(text).map_err(not_json)?,
            max_length,
        })
    }

    /// The text of the patch.
    pub fn text(&self) -> &str {
        self.text.get()
    }

    /// Applies the patch to a stored value, and returns the result.
    ///
    /// # Errors
    /// Returns [`MergeError::NotJson`] if the stored value is not JSON, and [`MergeError::TooLong`] if the
    /// result exceeds the patch's `max_length`.
    pub fn apply(&self, stored: &[u8]) -> Result<Vec<u8>, MergeError> {
        let stored = serde_json::from_slice::<&RawValue>(stored).map_err(|_| MergeError::NotJson)?;
        let merged = merge(Some(stored), &self.text).map_err(|_| MergeError::NotJson)?;
        let length = merged.get().len();
        if length > self.max_length {
            return Err(MergeError::TooLong {
                length,
                longest: self.max_length,
            });
        }
        Ok(String::from(Box::<str>::from(merged.into_owned())).into_bytes())
    }
}

/// Shows the length only: a patch may be long, and secret.
impl fmt::Debug for MergePatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MergePatch({} bytes)", self.text().len())
    }
}

impl PartialEq for MergePatch {
    fn eq(&self, other: &Self) -> bool {
        (self.text(), self.max_length) == (other.text(), other.max_length)
    }
}

impl Eq for MergePatch {}

type RawObject<'a> = BTreeMap<String, &'a RawValue>;

/// The algorithm of RFC 7396, section 2. It recurses as deep as the patch, not as the target.
fn merge<'a>(target: Option<&RawValue>, patch: &'a RawValue) -> Result<Cow<'a, RawValue>, serde_json::Error> {
    if !is_object(patch) {
        return Ok(Cow::Borrowed(patch));
    }
    let mut merged = BTreeMap::new();
    if let Some(target) = target.filter(|target| is_object(target)) {
        let members: RawObject = serde_json::from_str(target.get())?;
        merged.extend(
            members
                .into_iter()
                .map(|(name, value)| (name, Cow::Borrowed(value))),
        );
    }
    for (name, patch) in serde_json::from_str::<RawObject>(patch.get())? {
        let stored = merged.remove(&name);
        if patch.get() != "null" {
            merged.insert(name, merge(stored.as_deref(), patch)?);
        }
    }
    serde_json::value::to_raw_value(&merged).map(Cow::Owned)
}

/// Checking the first character is enough, because a `RawValue` has no leading white space.
fn is_object(text: &RawValue) -> bool {
    text.get().starts_with('{')
}
