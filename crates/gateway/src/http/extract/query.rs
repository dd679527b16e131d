//! Query parameters. Unknown ones are refused: a misspelled filter would otherwise return everything.

use axum::{
    extract::{FromRequestParts, Query},
    http::request::Parts,
};
use fencegate::{
    RecordKey,
    internal::handler::problem::{ApiError, types::*},
};
use serde::{Deserialize, de::DeserializeOwned};
use utoipa::IntoParams;

/// The beginning of axum's error messages.
const AXUM_ERROR_PREFIX: &str = "Failed to deserialize query string: ";

const DEFAULT_PAGE_LENGTH: u32 = 100;
const MAX_PAGE_LENGTH: u32 = 1000;

/// The query parameters of a request.
pub struct StrictQuery<T>(pub T);

/// Refuses requests that have a query.
pub struct NoQuery;

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for StrictQuery<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let query = Query::try_from_uri(&parts.uri).map_err(|error| {
            let text = error.body_text();
            malformed_query(text.strip_prefix(AXUM_ERROR_PREFIX).unwrap_or(&text))
        })?;
        Ok(Self(query.0))
    }
}

impl<S: Sync> FromRequestParts<S> for NoQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        match parts.uri.query() {
            None | Some("") => Ok(Self),
            Some(_) => Err(malformed_query("this request takes no query parameters")),
        }
    }
}

/// Query parameters of lists that are ordered by name.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ListQuery {
    /// Prefix of the names to list.
    #[serde(default)]
    #[param(max_length = 1024, pattern = r"^[^\x00-\x1f\x7f]*$")]
    pub prefix: String,
    /// The `next` of the previous page.
    #[serde(default)]
    #[param(max_length = 1024, pattern = r"^[^\x00-\x1f\x7f]*$")]
    pub after: String,
    /// Maximum length of the page. Defaults to 100.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    limit: Option<String>,
}

impl ListQuery {
    /// Checks `prefix` and `after`, and returns the maximum length of the page.
    pub fn limit(&self) -> Result<u32, ApiError> {
        check_names(&self.prefix, &self.after)?;
        page_limit(self.limit.as_deref())
    }
}

/// Checks the parameters `prefix` and `after` of a list.
pub fn check_names(prefix: &str, after: &str) -> Result<(), ApiError> {
    for name in [prefix, after] {
        if name.len() > RecordKey::MAX_LENGTH || name.chars().any(char::is_control) {
            return Err(malformed_query(
                "prefix, search and after must have at most 1024 bytes and no control characters",
            ));
        }
    }
    Ok(())
}

/// Parses the maximum length of a page.
pub fn page_limit(text: Option<&str>) -> Result<u32, ApiError> {
    let Some(text) = text else {
        return Ok(DEFAULT_PAGE_LENGTH);
    };
    let limit = text
        .parse()
        .ok()
        .filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()));
    let limit = limit.filter(|limit| (1..=MAX_PAGE_LENGTH).contains(limit));
    limit.ok_or_else(|| malformed_query(format!("limit must be from 1 to {MAX_PAGE_LENGTH}")))
}

/// Parses the `after` of a list that is ordered by a number.
pub fn page_number(text: Option<&str>) -> Result<Option<i64>, ApiError> {
    let parse = |text: &str| {
        let number = text.parse().ok();
        let number = number.filter(|number| *number > 0 && text.bytes().all(|byte| byte.is_ascii_digit()));
        number.ok_or_else(|| malformed_query("after must be the value of `next` from the previous page"))
    };
    text.map(parse).transpose()
}

/// Cuts a list that was read with one more item than the limit. Returns the name of the last item if there is
/// another page.
pub fn next_page<T, N: ToString>(items: &mut Vec<T>, limit: u32, name: impl Fn(&T) -> &N) -> Option<String> {
    let has_next = items.len() > limit as usize;
    items.truncate(limit as usize);
    items
        .last()
        .filter(|_| has_next)
        .map(|last| name(last).to_string())
}

pub fn malformed_query(detail: impl Into<String>) -> ApiError {
    ApiError::new(QUERY_MALFORMED, detail)
}
