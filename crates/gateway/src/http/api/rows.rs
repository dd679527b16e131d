//! Fenced writes of rows in the user's own tables: one by its key, or many.

use std::sync::Arc;

use axum::{
    Json,
    body::{Body, Bytes},
    extract::FromRequestParts,
    http::{StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use fencegate::{
    FenceName,
    internal::{
        api::bodies::{RowOperationKind, RowOperationRequest, WrittenRow},
        handler::problem::{ApiError, types::*},
    },
};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::{
    http::{
        Config, Gateway,
        auth::*,
        extract::*,
        fenced_requests::{WriteOutcome, WriteRequest},
        openapi::*,
    },
    store::{
        BulkOperation, Columns, Condition, Operation, Resolution, RowChange, RowError, RowKey, RowOperation,
        Served, Table, Violation, WrittenRows, scalar_text,
    },
};

/// No index in Postgres has more columns.
const MAX_KEY_COLUMNS: usize = 32;

const MERGE_PATCH: &str = "application/merge-patch+json";
const JSON_LINES: [&str; 4] = [
    "application/x-ndjson",
    "application/ndjson",
    "application/jsonl",
    "application/x-jsonlines",
];

/// The response to a write of one row. After an insert from JSON Lines it also has the counts of a bulk
/// write, so that clients find them for any number of lines.
#[derive(Serialize)]
struct CountedRow {
    #[serde(flatten)]
    row: WrittenRow,
    #[serde(flatten)]
    counts: Option<WrittenRows>,
}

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
    preferences: Preferences,
    on_conflict: Option<Vec<String>>,
    media_type: String,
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
                "write the row by its key, with PUT or PATCH",
            )?;
        }
        let client = Principal::from_request_parts(parts, gateway).await?;
        let mut preferences = Preferences::of(&parts.headers)?;
        // Returning rows needs the right to read. Without it, the preference is ignored, and the response has
        // no `Preference-Applied` header.
        preferences.returns_rows &= client.has(Right::Read, &fence);
        let on_conflict = row_query::parse_on_conflict(parts.uri.query().unwrap_or_default())?;
        if on_conflict.is_some() && preferences.resolution.is_none() {
            return Err(malformed_query(
                "on_conflict needs the header Prefer, with resolution=merge-duplicates or resolution=ignore-duplicates",
            ));
        }
        if key.is_some() && preferences.resolution == Some(Resolution::Ignore) {
            let detail =
                "resolution=ignore-duplicates is only for POST: send a PUT with If-None-Match: * instead";
            return Err(ApiError::new(HEADER_MALFORMED, detail));
        }
        let table = served_table(&gateway.config, &table)?;
        check_row_headers(gateway, &parts.headers, Served::Table(&table)).await?;
        Ok(Self {
            gateway: gateway.clone(),
            client,
            preferences,
            media_type: media_type(&parts.headers),
            fence,
            table,
            on_conflict,
            key,
            token: FencingToken::from_request_parts(parts, gateway).await?,
            idempotency_key: idempotency_key(&parts.headers)?,
            conditions: conditions::of_headers(&parts.headers)?,
        })
    }
}

impl RowWriteRequest {
    /// Reads a body with the columns of one row.
    async fn read_columns(&self, body: Body) -> Result<(Columns, BodyPermit), ApiError> {
        let (bytes, permit) = read_body(&self.gateway, body, self.gateway.config.max_value).await?;
        require_json(&bytes, &self.media_type)?;
        Ok((parse_columns(&bytes)?, permit))
    }

    async fn send(self, operation: Operation, body: BodyPermit) -> Result<WriteOutcome, ApiError> {
        let request = WriteRequest {
            conditions: self.conditions,
            idempotency_key: self.idempotency_key,
            returns_rows: self.preferences.returns_rows,
            body,
            ..WriteRequest::single(self.client, self.token, operation)
        };
        self.preferences
            .ignored
            .check(&self.gateway, &request.operations)
            .await?;
        self.gateway.write(request).await
    }

    async fn write_one(
        mut self,
        kind: RowOperationKind,
        columns: Option<Columns>,
        body: BodyPermit,
    ) -> Result<Response, ApiError> {
        let operation = Operation::Row(RowOperation {
            fence: self.fence.clone(),
            table: self.table.clone(),
            change: row_change(kind, self.key.take(), columns)?,
            key_is_number: Vec::new(),
            condition: self.conditions[0],
        });
        let counts = JSON_LINES.contains(&&*self.media_type).then_some(WrittenRows {
            inserted: 1,
            updated: 0,
        });
        let gateway = self.gateway.clone();
        let (replayed, Operation::Row(operation), mut written) =
            self.send(operation, body).await?.into_single()?
        else {
            return Err(ApiError::internal("the write has another result"));
        };
        let status = if written.existed || written.version.is_none() {
            StatusCode::OK
        } else {
            StatusCode::CREATED
        };
        let tag = written
            .version
            .map(|version| [(header::ETAG, entity_tag(version))]);
        let location = written
            .inserted_key
            .as_ref()
            .filter(|_| operation.change.key().is_none());
        let location = location.map(|key| {
            [(
                header::LOCATION,
                format!("{}/{key}", table_path(&operation.fence, &operation.table)),
            )]
        });
        let body = match (written.body.take(), written.version) {
            (Some(row), _) => representation(&gateway, row),
            (None, None) => return Ok((StatusCode::NO_CONTENT, replayed, ()).into_response()),
            (None, Some(version)) => {
                let row = WrittenRow {
                    fence: operation.fence.to_string(),
                    table: operation.table.name.clone(),
                    key: operation.written_key(&written),
                    version,
                };
                let counts = counts.filter(|_| location.is_some());
                Json(CountedRow { row, counts }).into_response()
            }
        };
        Ok((status, replayed, location, tag, body).into_response())
    }

    async fn write_many(
        self,
        RowsBody { rows, places }: RowsBody,
        body: BodyPermit,
    ) -> Result<Response, ApiError> {
        let Preferences {
            returns_rows,
            resolution,
            ..
        } = self.preferences;
        let operation = Operation::Bulk(BulkOperation {
            fence: self.fence.clone(),
            table: self.table.clone(),
            rows,
            resolution,
            on_conflict: self.on_conflict.clone(),
        });
        let gateway = self.gateway.clone();
        let outcome = self
            .send(operation, body)
            .await
            .map_err(|error| match error.row_index() {
                Some(index) => places.locate(error, index),
                None => error,
            });
        let (replayed, _, written) = outcome?.into_single()?;
        let status = if written.existed {
            StatusCode::OK
        } else {
            StatusCode::CREATED
        };
        let respond = if returns_rows {
            representation
        } else {
            write_result
        };
        Ok((
            status,
            replayed,
            respond(&gateway, written.body.unwrap_or_default()),
        )
            .into_response())
    }
}

/// Insert one row, or insert or upsert many
///
/// The body is one object, an array of objects, or JSON Lines. All rows are written, or none. The table may
/// generate their keys, and columns that a row leaves out get their defaults. In an upsert, a row that exists
/// keeps those columns.
#[utoipa::path(
    post, path = "/v1/fences/{fence}/tables/{table}", operation_id = "insertRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Token, parameters::IdempotencyKey, parameters::Prefer,
           parameters::OnConflict),
    request_body(content = Value,
                 description = "An object with values by the names of their columns, or an array of these"),
    responses(
        (status = 200, body = Value,
         description = "No row is new. The body is a `WrittenRows`. With `Prefer: return=representation`, \
                        it is an array of the rows"),
        (status = 201, body = Value,
         description = "A row is new. The body is a `WrittenRow` for a single object without a \
                        `resolution`, and otherwise a `WrittenRows`. With `Prefer: return=representation`, \
                        it is an object with the row's columns in the first case, and an array of the rows \
                        in the second and for JSON Lines",
         headers(("ETag" = String, description = "The version, after the write of one row"),
                 ("Location" = String, description = "The path of that row"))),
        responses::PutRow
    ),
)]
pub(super) async fn insert(write: RowWriteRequest, PlainBody(body): PlainBody) -> Result<Response, ApiError> {
    let config = &write.gateway.config;
    let (bytes, permit) =
        read_body(&write.gateway, body, config.max_transaction.max(config.max_value)).await?;
    require_json(&bytes, &write.media_type)?;
    let body = RowsBody::parse(&bytes, config.max_value).await?;
    drop(bytes);
    let Preferences {
        returns_rows,
        resolution,
        ..
    } = write.preferences;
    // The response to JSON Lines is a list, however many rows they have.
    let is_list = JSON_LINES.contains(&&*write.media_type);
    match (&body.places, body.rows.count()) {
        (RowPlaces::Lines(_), 0) if !is_list => {
            Err(malformed_body("a JSON object or array is required here"))
        }
        (RowPlaces::Lines(_), 1) if !(resolution.is_some() || is_list && returns_rows) => {
            write
                .write_one(RowOperationKind::Insert, body.rows.into_first(), permit)
                .await
        }
        _ => write.write_many(body, permit).await,
    }
}

/// Insert or replace a row
///
/// Columns that the body leaves out get their defaults.
#[utoipa::path(
    put, path = "/v1/fences/{fence}/tables/{table}/{*key}", operation_id = "putRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Row, parameters::Token, parameters::Conditions,
           parameters::IdempotencyKey, parameters::Prefer),
    request_body(content = Value, description = "An object with values by the names of their columns"),
    responses(
        (status = 200, body = Value,
         description = "The row was replaced. The body is a `WrittenRow`. \
                        With `Prefer: return=representation`, it is an object with the row's columns",
         headers(("ETag" = String, description = "The version"))),
        (status = 201, body = Value,
         description = "The row is new. The body is a `WrittenRow`. \
                        With `Prefer: return=representation`, it is an object with the row's columns",
         headers(("ETag" = String, description = "The version"))),
        responses::PutRow
    ),
)]
pub(super) async fn put(write: RowWriteRequest, PlainBody(body): PlainBody) -> Result<Response, ApiError> {
    let (columns, permit) = write.read_columns(body).await?;
    write
        .write_one(RowOperationKind::Put, Some(columns), permit)
        .await
}

/// Update columns of a row
///
/// Each value replaces the whole column, also a JSON one. The other columns stay.
#[utoipa::path(
    patch, path = "/v1/fences/{fence}/tables/{table}/{*key}", operation_id = "patchRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Row, parameters::Token, parameters::Conditions,
           parameters::IdempotencyKey, parameters::Prefer),
    request_body(content = Value, description = "An object with values by the names of their columns"),
    responses(
        (status = 200, body = Value,
         description = "The row was updated. The body is a `WrittenRow`. \
                        With `Prefer: return=representation`, it is an object with the row's columns",
         headers(("ETag" = String, description = "The version"))),
        responses::PatchRow
    ),
)]
pub(super) async fn patch(write: RowWriteRequest, PlainBody(body): PlainBody) -> Result<Response, ApiError> {
    let (columns, permit) = write.read_columns(body).await?;
    // A merge patch (RFC 7396) merges nested objects, but this route replaces whole columns. Reject an
    // object, whose other members would be lost silently.
    if write.media_type == MERGE_PATCH
        && let Some((name, _)) = columns
            .members()
            .iter()
            .find(|(_, value)| value.get().starts_with('{'))
    {
        let reason = "would be replaced, not merged: send its whole value as application/json";
        return Err(RowError::Invalid(Violation::of_column(name, reason)).into());
    }
    write
        .write_one(RowOperationKind::Patch, Some(columns), permit)
        .await
}

/// Delete a row
///
/// Deleting a row that does not exist has no effect.
#[utoipa::path(
    delete, path = "/v1/fences/{fence}/tables/{table}/{*key}", operation_id = "deleteRow", tag = "rows",
    params(parameters::Fence, parameters::Table, parameters::Row, parameters::Token, parameters::Conditions,
           parameters::IdempotencyKey, parameters::Prefer),
    responses(
        (status = 200, description = "The deleted row, with `Prefer: return=representation`", body = Object),
        (status = 204, description = "The fence has no such row any more"),
        responses::DeleteRow
    ),
)]
pub(super) async fn delete(write: RowWriteRequest) -> Result<Response, ApiError> {
    write.write_one(RowOperationKind::Delete, None, None).await
}

/// Checks an operation of a transaction.
pub(super) fn parse_row_operation(
    request: RowOperationRequest,
    config: &Config,
    client: &Principal,
) -> Result<RowOperation, ApiError> {
    let fence = request.fence.parse()?;
    // Authorize before the lookup, so that an unauthorized client cannot learn which tables are served.
    client.require(&[Right::Write], &fence)?;
    let value = request.value.as_deref().map(|value| value.get().as_bytes());
    if value.is_some_and(|value| value.len() > config.max_value) {
        let detail = format!("the value must have at most {} bytes", config.max_value);
        return Err(ApiError::new(BODY_TOO_LARGE, detail));
    }
    let (key, key_is_number) = request.key.as_deref().map(parse_key).transpose()?.unzip();
    let condition = conditions::of_operation(request.if_match.as_deref(), request.if_none_match.as_deref())?;
    if key.is_none() && condition != Condition::Always {
        return Err(malformed_body("if_match and if_none_match need a key"));
    }
    Ok(RowOperation {
        fence,
        table: served_table(config, &request.table)?,
        change: row_change(request.op, key, value.map(parse_columns).transpose()?)?,
        key_is_number: key_is_number.unwrap_or_default(),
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
        (RowOperationKind::Insert, ..) => "an insert must have a value, and no key",
        (RowOperationKind::Put | RowOperationKind::Patch, ..) => {
            "a put or a patch must have a key and a value"
        }
        (RowOperationKind::Delete, ..) => "a delete must have a key, and no value",
    };
    Err(malformed_body(rule))
}

pub(super) fn served_table(config: &Config, name: &str) -> Result<Arc<Table>, ApiError> {
    let table = config.tables.iter().find(|table| table.name == name);
    table.cloned().ok_or_else(|| {
        let detail = "this table is not served: check its spelling against the gateway's --table";
        ApiError::new(TABLE_NOT_FOUND, detail)
    })
}

pub(super) fn table_path(fence: &FenceName, table: &Table) -> String {
    format!("/v1/fences/{}", RowKey::new(fence).and("tables").and(&table.name))
}

/// Responds with JSON that is already serialized.
pub(super) fn json_response(json: impl IntoResponse) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, json).into_response()
}

/// Responds with the result of a write. It counts against the memory limit until the client has read it.
pub(super) fn write_result(gateway: &Gateway, json: String) -> Response {
    json_response(Bytes::from_owner(gateway.body_memory.results.count(json)))
}

fn representation(gateway: &Gateway, json: String) -> Response {
    (
        [(PREFERENCE_APPLIED, "return=representation")],
        write_result(gateway, json),
    )
        .into_response()
}

/// Reads one value, or a list of values. Also returns whether each of them is a number.
fn parse_key(key: &RawValue) -> Result<(RowKey, Vec<bool>), ApiError> {
    let values = serde_json::from_str::<BoundedList<&RawValue, MAX_KEY_COLUMNS>>(key.get());
    let values = values.map_or_else(|_| vec![key], |list| list.0);
    let is_number = |value: &&RawValue| matches!(value.get().as_bytes(), [b'-' | b'0'..=b'9', ..]);
    let key_is_number = values.iter().map(is_number).collect();
    let texts: Option<Vec<_>> = values.into_iter().map(scalar_text).collect();
    let malformed =
        || malformed_body("key must be a string or a number, or a list of them for a composite key");
    Ok((RowKey(texts.ok_or_else(malformed)?), key_is_number))
}
