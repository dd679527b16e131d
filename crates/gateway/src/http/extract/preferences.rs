//! The header `Prefer` (RFC 7240), with the preferences that PostgREST defines.
//!
//! The RFC lets a server ignore any preference. Writes of rows, calls and transactions reject those that
//! would change what is written. The routes of records reject only `tx=rollback`.

use std::collections::BTreeMap;

use axum::http::{HeaderMap, HeaderName};
use fencegate::internal::handler::problem::ApiError;

use super::ignored_preferences::{IgnoredPreferences, unsupported};
use crate::store::Resolution;

pub const PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");

/// The preferences of a write.
pub struct Preferences {
    /// `return=representation`
    pub returns_rows: bool,
    /// `resolution=merge-duplicates` or `resolution=ignore-duplicates`
    pub resolution: Option<Resolution>,
    /// The preferences that the gateway ignores. The handler must check them against its operations.
    pub ignored: IgnoredPreferences,
}

impl Preferences {
    pub fn of(headers: &HeaderMap) -> Result<Self, ApiError> {
        let values = first_values(headers);
        require_commit(&values)?;
        let value = |name| values.get(name).map(String::as_str);
        Ok(Self {
            returns_rows: value("return") == Some("representation"),
            resolution: match value("resolution") {
                Some("merge-duplicates") => Some(Resolution::Merge),
                Some("ignore-duplicates") => Some(Resolution::Ignore),
                Some(other) => {
                    let remedy = "use merge-duplicates or ignore-duplicates";
                    return Err(unsupported(&format!("resolution={other}"), remedy));
                }
                None => None,
            },
            ignored: IgnoredPreferences {
                max_affected: value("max-affected").and_then(|number| number.parse().ok()),
                is_missing_null: value("missing") == Some("null"),
                time_zone: value("timezone").map(str::to_owned),
                is_single_object: value("params") == Some("single-object"),
            },
        })
    }
}

/// Rejects `tx=rollback`, because the write would commit.
pub fn refuse_dry_run(headers: &HeaderMap) -> Result<(), ApiError> {
    require_commit(&first_values(headers))
}

fn require_commit(values: &BTreeMap<String, String>) -> Result<(), ApiError> {
    if values.get("tx").is_some_and(|value| value == "rollback") {
        return Err(unsupported("tx=rollback", "every write commits"));
    }
    Ok(())
}

/// Returns the first value of each preference, in lower case. In the RFC, a semicolon begins a parameter.
/// Here it also separates preferences, so that `return=minimal; tx=rollback` does not commit.
fn first_values(headers: &HeaderMap) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    for line in headers.get_all("prefer") {
        for pair in parse_pairs(&String::from_utf8_lossy(line.as_bytes()).to_ascii_lowercase()) {
            values.entry(pair.name).or_insert(pair.value.unwrap_or_default());
        }
    }
    values
}

/// A `name` or a `name=value`.
#[derive(Default)]
struct Pair {
    name: String,
    value: Option<String>,
}

/// Splits a header at its commas and semicolons, and removes quotes and the white space outside them.
fn parse_pairs(line: &str) -> Vec<Pair> {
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
            ',' | ';' => pairs.push(std::mem::take(&mut pair)),
            '=' => pair.value = Some(pair.value.map_or_else(String::new, |value| value + "=")),
            _ => text.push(character),
        }
    }
    // A quote without an end must not hide a preference.
    if is_quoted {
        return parse_pairs(&line.replace('"', ""));
    }
    pairs.push(pair);
    pairs
}
