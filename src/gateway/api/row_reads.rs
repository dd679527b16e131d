//! Reads of the user's own tables: one row by its key, and lists.

use std::{sync::Arc, time::SystemTime};

use axum::{
    extract::State,
    http::{HeaderMap, HeaderValue, StatusCode, Uri, header},
    response::{IntoResponse, Response},
};

use super::rows::{json_response, served_table, table_path};
use crate::{
    gateway::{Gateway, auth::*, extract::*, openapi::*, problem::ApiError},
    store::{JsonRow, RowError, RowPage, Served},
};

/// List rows
///
/// Rows come in the order of `order`, and then of their key. With a token, the list is fenced.
#[utoipa::path(
    get, path = "/v1/fences/{fence}/tables/{table}", operation_id = "listRows", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::OptionalToken, parameters::RowList),
    responses(
        (status = 200, description = "One page", body = Vec<Object>,
         headers(("Link" = String, description = "The next page, with `rel=\"next\"`, if more rows follow"))),
        responses::ListRows
    ),
)]
pub(super) async fn list(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    ReadableFence(fence): ReadableFence,
    token: Option<FencingToken>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let table = served_table(&gateway.config, &path::row(uri.path())?.table)?;
    check_row_headers(&gateway, &headers, Served::Table(&table)).await?;
    let (path, text) = (table_path(&fence, &table), uri.query().unwrap_or_default());
    let query = row_query::parse(text)?;
    // Before the read. In the other order, an older holder could write between the read and the check.
    if let Some(token) = token {
        gateway.check_token(&client, &fence, &token).await?;
    }
    let (store, limits) = (
        gateway.store.clone(),
        gateway.config.row_limits(gateway.config.read_timeout),
    );
    let page = async move { store.list_rows(&table, &fence, &query, limits).await };
    let RowPage { json, next } = gateway.read_to_completion(page).await?;
    let link = next.map(|last| {
        [(
            header::LINK,
            format!("<{path}?{}>; rel=\"next\"", row_query::next_page(text, &last)),
        )]
    });
    Ok((link, json_response(json)).into_response())
}

/// Read a row
///
/// With a token, the read is fenced: it sees all writes of older holders, or is refused.
#[utoipa::path(
    get, path = "/v1/fences/{fence}/tables/{table}/{*key}", operation_id = "readRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Row, parameters::OptionalToken,
           parameters::RowReadConditions),
    responses(
        (status = 200, description = "All columns", body = Object,
         headers(("ETag" = String, description = "The version: a hash of the row"))),
        (status = 304, description = "The client already has this version"),
        responses::ReadRow
    ),
)]
pub(super) async fn read(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    ReadableFence(fence): ReadableFence,
    path: PathRow,
    token: Option<FencingToken>,
    mut headers: HeaderMap,
) -> Result<Response, ApiError> {
    let table = served_table(&gateway.config, &path.table)?;
    check_row_headers(&gateway, &headers, Served::Table(&table)).await?;
    let key = path.key.ok_or_else(route_not_found)?;
    // Before the read. In the other order, an older holder could write between the read and the check.
    if let Some(token) = token {
        gateway.check_token(&client, &fence, &token).await?;
    }
    let (store, limits) = (
        gateway.store.clone(),
        gateway.config.row_limits(gateway.config.read_timeout),
    );
    let row = async move { store.read_row(&table, &fence, &key, limits).await };
    let JsonRow { json, version } = gateway.read_to_completion(row).await?.ok_or(RowError::Absent)?;
    // A row has no date, so these do not count (RFC 9110, 13.1.3 and 13.1.4).
    headers.remove(header::IF_MODIFIED_SINCE);
    headers.remove(header::IF_UNMODIFIED_SINCE);
    let is_known = conditions::is_known(&headers, version, SystemTime::UNIX_EPOCH);
    let current = Some(version);
    let response = [
        (header::ETAG, entity_tag(version)),
        (
            header::CACHE_CONTROL,
            HeaderValue::from_static("private, no-cache"),
        ),
    ];
    if is_known.map_err(|_| RowError::Condition { current })? {
        return Ok((StatusCode::NOT_MODIFIED, response).into_response());
    }
    Ok((response, [(header::CONTENT_TYPE, "application/json")], json).into_response())
}
