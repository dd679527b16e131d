//! Reads of the user's own tables: one row by its key, and lists.

use std::{sync::Arc, time::SystemTime};

use axum::{
    extract::State,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use fencegate::internal::handler::problem::{ApiError, types::NOT_ALLOWED};

use super::rows::{json_response, served_table, table_path};
use crate::{
    http::{Config, Gateway, auth::*, extract::*, openapi::*},
    store::{JsonRow, Reader, RowError, RowPage, Served},
};

/// The longest URL of a next page. With it, all headers of a response fit into 64 KiB, which the clients and
/// the proxies in `deploy/` accept.
const MAX_LINK_LENGTH: usize = 60 * 1024;

/// What HTTP/2 counts for a header besides its name and value, and for the request line besides the URL.
/// HTTP/1 needs less.
const LINE_OVERHEAD: usize = 32;
const HEAD_OVERHEAD: usize = 512;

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
    let limits = gateway.config.row_limits(gateway.config.read_timeout);
    let request = Arc::new((gateway.store.clone(), table, client.clone(), fence.clone(), query));
    let read = |token| {
        let request = request.clone();
        async move {
            let (store, table, client, fence, query) = &*request;
            let reader = Reader {
                client: client.name(),
                fence,
                token,
            };
            store.list_rows(table, reader, query, limits).await
        }
    };
    let RowPage { json, next } = gateway.read_rows(&client, &fence, token, read).await?;
    let url = next.map(|last| format!("{path}?{}", row_query::next_page(text, &last)));
    let link = url.map(|url| next_link(&url, &gateway.config, &headers));
    Ok((link.transpose()?, json_response(json)).into_response())
}

/// Returns the header that links to the next page, if a request with these headers can follow the link.
fn next_link(url: &str, config: &Config, headers: &HeaderMap) -> Result<[(HeaderName, String); 1], ApiError> {
    let lines = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + LINE_OVERHEAD);
    let room = (config.max_head as usize).saturating_sub(lines.sum::<usize>() + HEAD_OVERHEAD);
    let max_length = room.min(MAX_LINK_LENGTH);
    if url.len() > max_length {
        let detail = format!(
            "the URL of the next page would have {} bytes, but must have at most {max_length}: use fewer \
             values in the filters, or sort by columns with shorter values",
            url.len()
        );
        return Err(ApiError::new(NOT_ALLOWED, detail));
    }
    Ok([(header::LINK, format!("<{url}>; rel=\"next\""))])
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
    let limits = gateway.config.row_limits(gateway.config.read_timeout);
    let request = Arc::new((gateway.store.clone(), table, client.clone(), fence.clone(), key));
    let read = |token| {
        let request = request.clone();
        async move {
            let (store, table, client, fence, key) = &*request;
            let reader = Reader {
                client: client.name(),
                fence,
                token,
            };
            store.read_row(table, reader, key, limits).await
        }
    };
    let row = gateway.read_rows(&client, &fence, token, read).await?;
    let JsonRow { json, version } = row.ok_or(RowError::Absent)?;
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
