//! The header `Prefer` (RFC 7240), with the preferences that PostgREST defines.
//!
//! The RFC lets a server ignore any preference. The gateway rejects those that would change what is written.

use std::collections::BTreeMap;

use axum::http::{HeaderMap, HeaderName};

use crate::{
    gateway::problem::{ApiError, types::HEADER_MALFORMED},
    store::Resolution,
};

pub const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");

/// The preferences that change what is written: the name, the values that the gateway obeys, and the remedy
/// for other values.
const WRITE_PREFERENCES: [(&str, &[&str], &str); 6] = [
    (
        "resolution",
        &["merge-duplicates", "ignore-duplicates"],
        "use merge-duplicates or ignore-duplicates",
    ),
    ("tx", &["commit"], "every write commits"),
    (
        "missing",
        &["default"],
        "send null for each column that is to be null",
    ),
    (
        "timezone",
        &[],
        "give each time its offset, or start the gateway with --time-zone",
    ),
    ("max-affected", &[], "leave it out, and write rows by their keys"),
    ("params", &[], "send an object with a member for each argument"),
];

/// The preferences that the gateway obeys.
#[derive(Default, Clone, Copy)]
pub struct Preferences {
    /// `return=representation`
    pub returns_rows: bool,
    /// `resolution=merge-duplicates` or `resolution=ignore-duplicates`
    pub resolution: Option<Resolution>,
}

impl Preferences {
    /// Reads the preferences of a write.
    pub fn of(headers: &HeaderMap) -> Result<Self, ApiError> {
        let values = first_values(headers)?;
        let value = |name| values.get(name).map(String::as_str);
        for (name, obeyed, remedy) in WRITE_PREFERENCES {
            if let Some(value) = value(name).filter(|value| !obeyed.contains(value)) {
                return Err(malformed(format!(
                    "{name}={value:.50} is not supported: {remedy}"
                )));
            }
        }
        Ok(Self {
            returns_rows: value("return") == Some("representation"),
            resolution: match value("resolution") {
                Some("merge-duplicates") => Some(Resolution::Merge),
                Some("ignore-duplicates") => Some(Resolution::Ignore),
                _ => None,
            },
        })
    }
}

/// Returns the first value of each preference, in lower case. Parameters, which follow a semicolon, are ignored.
fn first_values(headers: &HeaderMap) -> Result<BTreeMap<String, String>, ApiError> {
    let mut values = BTreeMap::new();
    for line in headers.get_all("prefer") {
        for pair in parse_pairs(&String::from_utf8_lossy(line.as_bytes()).to_ascii_lowercase())? {
            if !pair.is_parameter {
                values.entry(pair.name).or_insert(pair.value.unwrap_or_default());
            } else if WRITE_PREFERENCES.iter().any(|(name, ..)| *name == pair.name) {
                // Otherwise `return=minimal; tx=rollback` would commit.
                let name = pair.name;
                return Err(malformed(format!(
                    "{name} must follow a comma, and not a semicolon"
                )));
            }
        }
    }
    Ok(values)
}

/// A `name` or a `name=value`.
#[derive(Default)]
struct Pair {
    name: String,
    value: Option<String>,
    is_parameter: bool,
}

/// Splits a header at its commas and semicolons, and removes quotes and the white space outside them.
fn parse_pairs(line: &str) -> Result<Vec<Pair>, ApiError> {
    let mut pairs = Vec::new();
    let mut pair = Pair::default();
    let mut is_quoted = false;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        let text = pair.value.as_mut().unwrap_or(&mut pair.name);
        match character {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => text.extend(characters.next()),
            _ if is_quoted => text.push(character),
            ' ' | '\t' => {}
            ',' | ';' => {
                pairs.push(std::mem::take(&mut pair));
                pair.is_parameter = character == ';';
            }
            '=' => pair.value = Some(pair.value.map_or_else(String::new, |value| value + "=")),
            _ => text.push(character),
        }
    }
    if is_quoted {
        return Err(malformed("a quoted value must end with a quote".into()));
    }
    pairs.push(pair);
    Ok(pairs)
}

fn malformed(reason: String) -> ApiError {
    ApiError::new(HEADER_MALFORMED, format!("Prefer: {reason}"))
}
