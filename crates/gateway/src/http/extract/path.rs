//! The fence, and the record or row in a path.
//!
//! They are read from the path as it was sent. The router decodes leniently: it would take `%zz` for a name
//! of three characters.

use std::borrow::Cow;

use axum::{extract::FromRequestParts, http::request::Parts};
use fencegate::{
    FenceName, RecordKey,
    internal::handler::problem::{ApiError, types::*},
};
use percent_encoding::percent_decode_str;

use super::query::NoQuery;
use crate::store::RowKey;

pub const FENCES_PREFIX: &str = "/v1/fences/";
const RECORDS_PREFIX: &str = "records/";
const TABLES_PREFIX: &str = "tables/";
const FUNCTIONS_PREFIX: &str = "functions/";

/// The fence in the path.
pub struct PathFence(pub FenceName);

/// The record in the path. Its slashes may be encoded or not. Requests for one record have no query.
pub struct PathRecord(pub RecordKey);

/// The table in the path, and the row if there is one. Requests for one row have no query.
pub struct PathRow {
    pub table: String,
    pub key: Option<RowKey>,
}

/// The function in the path. Calls have no query.
pub struct PathFunction(pub String);

impl<S: Sync> FromRequestParts<S> for PathFence {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        fence(parts.uri.path())
            .unwrap_or_else(|| Err(route_not_found()))
            .map(Self)
    }
}

impl<S: Sync> FromRequestParts<S> for PathRecord {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        NoQuery::from_request_parts(parts, state).await?;
        record(parts.uri.path()).map(Self)
    }
}

impl<S: Sync> FromRequestParts<S> for PathRow {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let row = row(parts.uri.path())?;
        if row.key.is_some() {
            NoQuery::from_request_parts(parts, state).await?;
        }
        Ok(row)
    }
}

impl<S: Sync> FromRequestParts<S> for PathFunction {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        NoQuery::from_request_parts(parts, state).await?;
        let name = split(parts.uri.path()).and_then(|(_, rest)| rest.strip_prefix(FUNCTIONS_PREFIX));
        Ok(Self(decode(name.ok_or_else(route_not_found)?)?.into_owned()))
    }
}

/// Reads the table and the row in a path.
pub fn row(path: &str) -> Result<PathRow, ApiError> {
    let rest = split(path).and_then(|(_, rest)| rest.strip_prefix(TABLES_PREFIX));
    let segments = rest.ok_or_else(route_not_found)?.split('/');
    let mut segments = segments.map(|segment| decode(segment).map(Cow::into_owned));
    let table = segments.next().ok_or_else(route_not_found)??;
    let values = segments.collect::<Result<Vec<_>, _>>()?;
    let key = (!values.is_empty()).then_some(RowKey(values));
    Ok(PathRow { table, key })
}

/// Reads the fence in a path. Returns `None` if the path has no place for one.
pub fn fence(path: &str) -> Option<Result<FenceName, ApiError>> {
    let (name, _) = split(path)?;
    Some(decode(name).and_then(|name| Ok(name.parse()?)))
}

/// Reads the record in a path.
pub fn record(path: &str) -> Result<RecordKey, ApiError> {
    let key = split(path).and_then(|(_, rest)| rest.strip_prefix(RECORDS_PREFIX));
    Ok(decode(key.ok_or_else(route_not_found)?)?.parse()?)
}

/// Splits a path into the encoded fence and the rest.
fn split(path: &str) -> Option<(&str, &str)> {
    let rest = path.strip_prefix(FENCES_PREFIX)?;
    Some(rest.split_once('/').unwrap_or((rest, "")))
}

fn decode(text: &str) -> Result<Cow<'_, str>, ApiError> {
    let is_encoded =
        |part: &str| part.len() >= 2 && part.bytes().take(2).all(|byte| byte.is_ascii_hexdigit());
    if !text.split('%').skip(1).all(is_encoded) {
        let detail = "a percent sign in the path needs two hexadecimal digits: send %25 for the sign itself";
        return Err(ApiError::new(NAME_MALFORMED, detail));
    }
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map_err(|_| ApiError::new(NAME_MALFORMED, "the decoded path is not UTF-8"))
}

/// The error for a path that the API does not have.
pub fn route_not_found() -> ApiError {
    ApiError::new(ROUTE_NOT_FOUND, "the API has no such path: see /openapi.json")
}
