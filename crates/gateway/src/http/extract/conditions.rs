//! Conditional requests: entity tags and dates (RFC 9110, 13).
//!
//! The entity tag of a record or a row is its version in quotes. The tag is strong, because every write of a
//! record makes a new version, and a row's version is a hash of its JSON.

use std::{fmt::Write as _, time::SystemTime};

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use fencegate::internal::handler::problem::{ApiError, ProblemType, types::*};
use httpdate::HttpDate;

use crate::store::{Condition, StoreError, Version};

/// A version that no record has.
const NO_VERSION: Version = Version(0);

/// The maximum number of versions in a write's `If-Match`. Each of them may cost an attempt to write.
const MAX_VERSIONS: usize = 16;

/// A number of 19 digits in quotes.
const MAX_TAG_LENGTH: usize = 19 + 2;

pub fn entity_tag(version: Version) -> HeaderValue {
    let mut tag = String::with_capacity(MAX_TAG_LENGTH);
    let _ = write!(tag, "\"{version}\"");
    HeaderValue::try_from(tag).expect("a number in quotes is a header value")
}

/// Returns the alternative preconditions of a write, of which one must hold. The list is never empty.
///
/// Dates are rejected, because they cannot tell apart two versions from the same second.
/// `If-Unmodified-Since` is ignored if there is an `If-Match`, and `If-Modified-Since` is always ignored in a
/// write (RFC 9110, 13.1.3 and 13.1.4).
pub fn of_headers(headers: &HeaderMap) -> Result<Vec<Condition>, ApiError> {
    if headers.contains_key(header::IF_UNMODIFIED_SINCE) && !headers.contains_key(header::IF_MATCH) {
        let detail = "writes do not support If-Unmodified-Since: send the record's ETag as If-Match";
        return Err(ApiError::new(HEADER_MALFORMED, detail));
    }
    let [if_match, if_none_match] =
        [header::IF_MATCH, header::IF_NONE_MATCH].map(|name| joined(headers, name));
    parse(if_match?.as_deref(), if_none_match?.as_deref(), HEADER_MALFORMED)
}

/// Parses the condition of an operation in a transaction. There, the quotes around a version are optional.
pub fn of_operation(if_match: Option<&str>, if_none_match: Option<&str>) -> Result<Condition, ApiError> {
    let is_bare = |text: &&str| text.bytes().all(|byte| byte.is_ascii_digit());
    let quoted = if_match.filter(is_bare).map(|version| format!("\"{version}\""));
    match parse(quoted.as_deref().or(if_match), if_none_match, BODY_MALFORMED)?[..] {
        [condition] => Ok(condition),
        _ => Err(ApiError::new(BODY_MALFORMED, "if_match must be a single version")),
    }
}

fn parse(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
    malformed: ProblemType,
) -> Result<Vec<Condition>, ApiError> {
    let detail = match (if_match, if_none_match) {
        (None, None) => return Ok(vec![Condition::Always]),
        (Some("*"), None) => return Ok(vec![Condition::Present]),
        (None, Some("*")) => return Ok(vec![Condition::Absent]),
        (Some(tags), None) => match parse_entity_tags(tags) {
            Some(versions) if (1..=MAX_VERSIONS).contains(&versions.len()) => {
                return Ok(versions.into_iter().map(Condition::Version).collect());
            }
            _ => "If-Match must be * or up to 16 quoted entity tags, as in the record's ETag",
        },
        (None, Some(_)) => "If-None-Match must be * in a write",
        (Some(_), Some(_)) => "a write may have If-Match or If-None-Match, but not both",
    };
    Err(ApiError::new(malformed, detail))
}

/// Returns whether the client of a read already has this version. A date is ignored if the request has the
/// corresponding header with entity tags.
///
/// # Errors
/// Returns [`StoreError::Condition`] if the client wants another version.
pub fn is_known(headers: &HeaderMap, version: Version, modified: SystemTime) -> Result<bool, StoreError> {
    // HTTP dates have no fractions of a second, so drop them before comparing.
    let modified = HttpDate::from(modified);
    let date = |name: HeaderName| headers.get(name)?.to_str().ok()?.parse::<HttpDate>().ok();
    // A malformed entity tag matches no record.
    let has_tag = |name: HeaderName| {
        let mut values = headers
            .get_all(&name)
            .iter()
            .map(|value| value.to_str().unwrap_or_default());
        let names_version = |text: &str| {
            text.trim() == "*" || parse_entity_tags(text).is_some_and(|versions| versions.contains(&version))
        };
        headers.contains_key(&name).then(|| values.any(names_version))
    };
    let is_wanted = has_tag(header::IF_MATCH)
        .or_else(|| Some(modified <= date(header::IF_UNMODIFIED_SINCE)?))
        .unwrap_or(true);
    if !is_wanted {
        return Err(StoreError::Condition {
            current: Some(version),
        });
    }
    let is_known =
        has_tag(header::IF_NONE_MATCH).or_else(|| Some(modified <= date(header::IF_MODIFIED_SINCE)?));
    Ok(is_known.unwrap_or(false))
}

/// Reads a header with a list, which may be spread over several lines.
fn joined(headers: &HeaderMap, name: HeaderName) -> Result<Option<String>, ApiError> {
    let lines = headers
        .get_all(&name)
        .iter()
        .map(|value| value.to_str().map(str::trim));
    let lines = lines.collect::<Result<Vec<_>, _>>();
    let lines = lines.map_err(|_| ApiError::new(HEADER_MALFORMED, format!("{name} is ASCII text")))?;
    Ok((!lines.is_empty()).then(|| lines.join(", ")))
}

/// Caddy and Apache append the encoding to the tag of a response that they compress.
const ENCODING_SUFFIXES: [&str; 3] = ["-gzip", "-br", "-zstd"];

/// Returns the versions in a list of entity tags. A tag that is not a version becomes [`NO_VERSION`].
///
/// Weak tags are accepted, although RFC 9110 requires strong ones in `If-Match`. Proxies that compress
/// responses make every tag weak, and a version is unique in any case. For the same reason,
/// [`ENCODING_SUFFIXES`] are ignored.
fn parse_entity_tags(mut text: &str) -> Option<Vec<Version>> {
    let mut versions = Vec::new();
    loop {
        // Lists may have empty elements.
        text = text.trim_start_matches([' ', '\t', ',']);
        if text.is_empty() {
            return Some(versions);
        }
        let tag = text.strip_prefix("W/").unwrap_or(text).strip_prefix('"')?;
        let (tag, rest) = tag.split_once('"')?;
        text = rest.trim_start_matches([' ', '\t']);
        if tag.contains(' ') || !(text.is_empty() || text.starts_with(',')) {
            return None;
        }
        let without_suffix = ENCODING_SUFFIXES
            .iter()
            .find_map(|suffix| tag.strip_suffix(suffix));
        let tag = without_suffix.unwrap_or(tag);
        let is_version = !tag.starts_with('0') && tag.bytes().all(|byte| byte.is_ascii_digit());
        let version = tag.parse().ok().filter(|_| is_version);
        versions.push(version.map_or(NO_VERSION, Version));
    }
}
