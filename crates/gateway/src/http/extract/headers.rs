//! Headers of writes: `Idempotency-Key`, `Content-Type`, and those that a request does not support.

use std::fmt;

use axum::http::{HeaderMap, HeaderName, header};
use fencegate::internal::handler::problem::{ApiError, types::*};

pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const MAX_KEY_LENGTH: usize = 255;

/// The media type of a request without `Content-Type`.
pub const DEFAULT_MEDIA_TYPE: &str = "application/octet-stream";
const MAX_MEDIA_TYPE_LENGTH: usize = 255;
pub const MEDIA_TYPE_RULE: &str =
    "must be one media type of at most 255 bytes, for example text/plain; charset=utf-8";

/// Returns the idempotency key of a request, if it has one.
pub fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let is_key = |text: &str| (1..=MAX_KEY_LENGTH).contains(&text.len()) && is_printable(text);
    let rule = format_args!("must be a single key of 1 to {MAX_KEY_LENGTH} printable ASCII characters");
    single(headers, IDEMPOTENCY_KEY, is_key, rule)
}

/// Returns the media type of a request's body.
pub fn content_type(headers: &HeaderMap) -> Result<String, ApiError> {
    let text = single(headers, header::CONTENT_TYPE, is_media_type, MEDIA_TYPE_RULE)?;
    Ok(text.unwrap_or_else(|| DEFAULT_MEDIA_TYPE.into()))
}

/// Returns the value of a header that occurs at most once.
fn single(
    headers: &HeaderMap,
    name: HeaderName,
    is_valid: impl Fn(&str) -> bool,
    rule: impl fmt::Display,
) -> Result<Option<String>, ApiError> {
    let mut values = headers.get_all(&name).iter();
    match (values.next().map(|value| value.to_str()), values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(text)), None) if is_valid(text) => Ok(Some(text.to_owned())),
        _ => Err(ApiError::new(HEADER_MALFORMED, format!("{name} {rule}"))),
    }
}

/// Refuses headers that a request does not support. To ignore a condition would overwrite newer data.
pub fn refuse(headers: &HeaderMap, names: &[HeaderName], instead: &str) -> Result<(), ApiError> {
    match names.iter().find(|name| headers.contains_key(*name)) {
        None => Ok(()),
        Some(name) => Err(ApiError::new(
            HEADER_MALFORMED,
            format!("this request does not support the header {name}: {instead}"),
        )),
    }
}

fn is_printable(text: &str) -> bool {
    text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

/// Returns whether the text is exactly one media type.
pub fn is_media_type(text: &str) -> bool {
    text.len() <= MAX_MEDIA_TYPE_LENGTH && is_printable(text) && parse_media_type(text).is_some()
}

/// Parses `type/subtype`, then parameters, each after a semicolon. Empty parameters are allowed.
fn parse_media_type(text: &str) -> Option<()> {
    let mut rest = skip_token(skip_token(text)?.strip_prefix('/')?)?.trim_start_matches(' ');
    while !rest.is_empty() {
        rest = rest.strip_prefix(';')?.trim_start_matches(' ');
        if !rest.is_empty() && !rest.starts_with(';') {
            let value = skip_token(rest)?.strip_prefix('=')?;
            let after = value
                .strip_prefix('"')
                .map_or_else(|| skip_token(value), skip_quoted);
            rest = after?.trim_start_matches(' ');
        }
    }
    Some(())
}

fn skip_token(text: &str) -> Option<&str> {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    let rest = text.trim_start_matches(is_token_char);
    (rest.len() < text.len()).then_some(rest)
}

/// Skips the rest of a quoted string, including its closing quotation mark.
fn skip_quoted(text: &str) -> Option<&str> {
    let mut characters = text.chars();
    loop {
        match characters.next()? {
            '"' => return Some(characters.as_str()),
            '\\' => drop(characters.next()?),
            _ => {}
        }
    }
}
