//! Rows of the user's own tables: fenced writes and reads by primary key.

use std::{sync::Arc, time::SystemTime};

use axum::{
    Json,
    body::Body,
    extract::{FromRequestParts, State},
    http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use serde_json::value::RawValue;

use crate::{
    gateway::{
        Config, Gateway,
        auth::*,
        extract::*,
        fenced_requests::WriteRequest,
        openapi::*,
        problem::{ApiError, types::*},
    },
    http_api::{RowOperationKind, RowOperationRequest, WrittenRow},
    name::FenceName,
    store::{
        Columns, Condition, JsonRow, Operation, RowChange, RowError, RowKey, RowOperation, Table,
        rows::scalar_text,
    },
};

/// A read returns up to this many times [`Config::max_value`], because several writes can fill one row.
const MAX_VALUES_IN_ROW: usize = 4;

/// The common parts of requests that write a row.
pub(super) struct RowWriteRequest {
    gateway: Arc<Gateway>,
    client: Principal,
    fence: FenceName,
    table: Arc<Table>,
    key: Option<RowKey>,
    token: FencingToken,
    idempotency_key: Option<String>,
    conditions: Vec<Condition>,
}

impl FromRequestParts<Arc<Gateway>> for RowWriteRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Arc<Gateway>) -> Result<Self, ApiError> {
        let WritableFence(fence) = WritableFence::from_request_parts(parts, gateway).await?;
        let PathRow { table, key } = PathRow::from_request_parts(parts, gateway).await?;
        if key.is_none() {
            refuse(
                &parts.headers,
                &[header::IF_MATCH, header::IF_NONE_MATCH],
                "the row is new in any case",
            )?;
        }
        Ok(Self {
            gateway: gateway.clone(),
            client: Principal::from_request_parts(parts, gateway).await?,
            fence,
            table: served_table(&gateway.config, &table)?,
            key,
            token: FencingToken::from_request_parts(parts, gateway).await?,
            idempotency_key: idempotency_key(&parts.headers)?,
            conditions: conditions::of_headers(&parts.headers)?,
        })
    }
}

impl RowWriteRequest {
    async fn execute(self, kind: RowOperationKind, body: Option<Body>) -> Result<Response, ApiError> {
        let gateway = self.gateway;
        let (columns, permit) = match body {
            Some(body) => {
                let (bytes, permit) = read_body(&gateway, body, gateway.config.max_value).await?;
                (Some(parse_columns(&bytes)?), permit)
            }
            None => (None, None),
        };
        let operation = RowOperation {
            fence: self.fence,
            table: self.table,
            change: row_change(kind, self.key, columns)?,
            condition: self.conditions[0],
        };
        let request = WriteRequest {
            conditions: self.conditions,
            idempotency_key: self.idempotency_key,
            body: permit,
            ..WriteRequest::single(self.client, self.token, Operation::Row(operation))
        };
        let mut outcome = gateway.write(request).await?;
        let replayed = outcome.replayed_header();
        let Some((Operation::Row(operation), written)) = outcome.results.pop() else {
            return Err(ApiError::internal("the write has no result"));
        };
        let Some(version) = written.version else {
            return Ok((StatusCode::NO_CONTENT, replayed, ()).into_response());
        };
        let status = match written.existed {
            true => StatusCode::OK,
            false => StatusCode::CREATED,
        };
        let location = written.inserted_key.as_ref().map(|key| {
            let segments = RowKey::new(&operation.fence)
                .and("tables")
                .and(&operation.table.name);
            [(header::LOCATION, format!("/v1/fences/{segments}/{key}"))]
        });
        let body = Json(WrittenRow {
            fence: operation.fence.to_string(),
            table: operation.table.name.clone(),
            key: operation.written_key(&written),
            version,
        });
        Ok((
            status,
            replayed,
            location,
            [(header::ETAG, entity_tag(version))],
            body,
        )
            .into_response())
    }
}

/// Insert a row
///
/// The table may generate its key. Columns that the body leaves out get their defaults.
#[utoipa::path(
    post, path = "/v1/fences/{fence}/tables/{table}", operation_id = "insertRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Token, parameters::IdempotencyKey),
    request_body(content = Object, description = "Values by the names of their columns"),
    responses(
        (status = 201, description = "The row is new", body = WrittenRow,
         headers(("ETag" = String, description = "The version"),
                 ("Location" = String, description = "The path of the row"))),
        responses::PutRow
    ),
)]
pub(super) async fn insert(write: RowWriteRequest, PlainBody(body): PlainBody) -> Result<Response, ApiError> {
    write.execute(RowOperationKind::Insert, Some(body)).await
}

/// Insert or replace a row
///
/// Columns that the body leaves out get their defaults.
#[utoipa::path(
    put, path = "/v1/fences/{fence}/tables/{table}/{*key}", operation_id = "putRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Row, parameters::Token, parameters::Conditions,
           parameters::IdempotencyKey),
    request_body(content = Object, description = "Values by the names of their columns"),
    responses(
        (status = 200, description = "The row was replaced", body = WrittenRow,
         headers(("ETag" = String, description = "The version"))),
        (status = 201, description = "The row is new", body = WrittenRow,
         headers(("ETag" = String, description = "The version"))),
        responses::PutRow
    ),
)]
pub(super) async fn put(write: RowWriteRequest, PlainBody(body): PlainBody) -> Result<Response, ApiError> {
    write.execute(RowOperationKind::Put, Some(body)).await
}

/// Update columns of a row
///
/// Each value replaces the whole column, also a JSON one. The other columns stay.
#[utoipa::path(
    patch, path = "/v1/fences/{fence}/tables/{table}/{*key}", operation_id = "patchRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Row, parameters::Token, parameters::Conditions,
           parameters::IdempotencyKey),
    request_body(content = Object, description = "Values by the names of their columns"),
    responses(
        (status = 200, description = "The row was updated", body = WrittenRow,
         headers(("ETag" = String, description = "The version"))),
        responses::PatchRow
    ),
)]
pub(super) async fn patch(write: RowWriteRequest, PlainBody(body): PlainBody) -> Result<Response, ApiError> {
    write.execute(RowOperationKind::Patch, Some(body)).await
}

/// Delete a row
///
/// Deleting a row that does not exist has no effect.
#[utoipa::path(
    delete, path = "/v1/fences/{fence}/tables/{table}/{*key}", operation_id = "deleteRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Row, parameters::Token, parameters::Conditions,
           parameters::IdempotencyKey),
    responses((status = 204, description = "The fence has no such row any more"), responses::DeleteRow),
)]
pub(super) async fn delete(write: RowWriteRequest) -> Result<Response, ApiError> {
    write.execute(RowOperationKind::Delete, None).await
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
    let key = path.key.ok_or_else(route_not_found)?;
    // Before the read. In the other order, an older holder could write between the read and the check.
    if let Some(token) = token {
        gateway.check_token(&client, &fence, &token).await?;
    }
    let max_length = gateway.config.max_value.saturating_mul(MAX_VALUES_IN_ROW);
    let row = gateway.store.read_row(&table, &fence, &key, max_length);
    let JsonRow { json, version } = gateway.read(row).await?.ok_or(RowError::Absent)?;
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

/// Checks an operation of a transaction.
pub(super) fn parse_row_operation(
    request: RowOperationRequest,
    config: &Config,
    client: &Principal,
) -> Result<RowOperation, ApiError> {
    let fence = request.fence.parse()?;
    // Before the table, whose name is only for clients with a right.
    client.require(&[Right::Write], &fence)?;
    let value = request.value.as_deref().map(|value| value.get().as_bytes());
    if value.is_some_and(|value| value.len() > config.max_value) {
        let detail = format!("a value has at most {} bytes", config.max_value);
        return Err(ApiError::new(BODY_TOO_LARGE, detail));
    }
    let key = request.key.as_deref().map(parse_key).transpose()?;
    let condition = conditions::of_operation(request.if_match.as_deref(), request.if_none_match.as_deref())?;
    if key.is_none() && condition != Condition::Always {
        return Err(malformed_body("if_match and if_none_match need a key"));
    }
    Ok(RowOperation {
        fence,
        table: served_table(config, &request.table)?,
        change: row_change(request.op, key, value.map(parse_columns).transpose()?)?,
        condition,
    })
}

fn row_change(
    kind: RowOperationKind,
    key: Option<RowKey>,
    columns: Option<Columns>,
) -> Result<RowChange, ApiError> {
    let rule = match (kind, key, columns) {
        (RowOperationKind::Insert, None, Some(columns)) => return Ok(RowChange::Insert(columns)),
        (RowOperationKind::Put, Some(key), Some(columns)) => return Ok(RowChange::Put(key, columns)),
        (RowOperationKind::Patch, Some(key), Some(columns)) => return Ok(RowChange::Patch(key, columns)),
        (RowOperationKind::Delete, Some(key), None) => return Ok(RowChange::Delete(key)),
        (RowOperationKind::Insert, ..) => "an insert has a value, and no key",
        (RowOperationKind::Put | RowOperationKind::Patch, ..) => "a put or a patch has a key and a value",
        (RowOperationKind::Delete, ..) => "a delete has a key, and no value",
    };
    Err(malformed_body(rule))
}

fn served_table(config: &Config, name: &str) -> Result<Arc<Table>, ApiError> {
    let table = config.tables.iter().find(|table| table.name == name);
    table.cloned().ok_or_else(|| {
        let detail = "the gateway serves only the tables that its --table names, and in that spelling";
        ApiError::new(TABLE_NOT_FOUND, detail)
    })
}

fn parse_columns(json: &[u8]) -> Result<Columns, ApiError> {
    parse_json(json).map(|UniqueKeys(columns)| Columns(columns))
}

/// Reads one value, or a list of values.
fn parse_key(key: &RawValue) -> Result<RowKey, ApiError> {
    let values = serde_json::from_str::<Vec<&RawValue>>(key.get()).unwrap_or_else(|_| vec![key]);
    let texts: Option<Vec<_>> = values.into_iter().map(scalar_text).collect();
    let malformed = || malformed_body("key is a string or a number, or a list of them for a composite key");
    texts.map(RowKey).ok_or_else(malformed)
}
