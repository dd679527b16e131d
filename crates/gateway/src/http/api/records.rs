//! Records: fenced writes, reads and lists.

use std::{sync::Arc, time::SystemTime};

use axum::{
    Json,
    extract::{FromRequestParts, State},
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use fencegate::{
    FenceName, RecordKey,
    client::RecordEntry,
    internal::{
        api::bodies::WrittenRecord,
        handler::problem::{ApiError, types::*},
    },
};
use serde::Serialize;
use utoipa::ToSchema;

use super::fences::uncached;
use crate::{
    http::{
        Gateway, auth::*, extract::*, fenced_requests::WriteRequest, openapi::*, refused_tokens::TokenUse,
    },
    store::{Change, Condition, MergePatch, Operation, Record, RecordOperation, Value},
};

const MERGE_PATCH: &str = "application/merge-patch+json";
const ACCEPT_PATCH: HeaderName = HeaderName::from_static("accept-patch");

/// Policy for browsers that open a record. Its bytes may be a page or a script that a client has written.
const RECORD_POLICY: &str = "default-src 'none'; frame-ancestors 'none'; sandbox";

#[derive(Serialize, ToSchema)]
struct RecordList<'a> {
    fence: &'a str,
    records: Vec<RecordEntry>,
    /// The `after` of the next page; null on the last one.
    next: Option<String>,
}

/// The common parts of requests that write a record.
pub(super) struct RecordWrite {
    client: Principal,
    fence: FenceName,
    key: RecordKey,
    token: FencingToken,
    idempotency_key: Option<String>,
    conditions: Vec<Condition>,
}

impl<S: Sync> FromRequestParts<S> for RecordWrite {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let write = Self {
            client: Principal::from_request_parts(parts, state).await?,
            fence: WritableFence::from_request_parts(parts, state).await?.0,
            key: PathRecord::from_request_parts(parts, state).await?.0,
            token: FencingToken::from_request_parts(parts, state).await?,
            idempotency_key: idempotency_key(&parts.headers)?,
            conditions: conditions::of_headers(&parts.headers)?,
        };
        refuse_dry_run(&parts.headers)?;
        Ok(write)
    }
}

impl RecordWrite {
    async fn execute(
        self,
        gateway: &Arc<Gateway>,
        change: Change,
        body: BodyPermit,
    ) -> Result<Response, ApiError> {
        let operation = RecordOperation {
            fence: self.fence.clone(),
            key: self.key.clone(),
            change,
            condition: self.conditions[0],
        };
        let request = WriteRequest {
            conditions: self.conditions,
            idempotency_key: self.idempotency_key,
            body,
            ..WriteRequest::single(self.client, self.token, Operation::Record(operation))
        };
        let mut outcome = gateway.write(request).await?;
        let replayed = outcome.replayed_header();
        let Some((_, written)) = outcome.results.pop() else {
            return Err(ApiError::internal("the write has no result"));
        };
        let Some(version) = written.version else {
            return Ok((StatusCode::NO_CONTENT, replayed, ()).into_response());
        };
        let status = if written.existed {
            StatusCode::OK
        } else {
            StatusCode::CREATED
        };
        let body = Json(WrittenRecord {
            fence: self.fence.as_str().into(),
            key: self.key.as_str().into(),
            version,
        });
        Ok((status, replayed, [(header::ETAG, entity_tag(version))], body).into_response())
    }
}

/// Extracts the `Content-Type` of a put. Extracting the whole `HeaderMap` instead would keep the connection's
/// read buffer in use.
pub(super) struct ValueType(String);

impl<S: Sync> FromRequestParts<S> for ValueType {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        // Reject a partial upload, which would replace the whole value.
        refuse(
            &parts.headers,
            &[header::CONTENT_RANGE],
            "send the whole value without it",
        )?;
        content_type(&parts.headers).map(Self)
    }
}

/// Write a record
#[utoipa::path(
    put, path = "/v1/fences/{fence}/records/{*key}", operation_id = "putRecord", tag = "records",
    params(parameters::Fence, parameters::Record, parameters::Token, parameters::Conditions, parameters::IdempotencyKey),
    request_body(content = Vec<u8>, content_type = "application/octet-stream",
                 description = "Any bytes. The record keeps the request's Content-Type."),
    responses(
        (status = 200, description = "The record has a new version", body = WrittenRecord,
         headers(("ETag" = String, description = "The version"))),
        (status = 201, description = "The record is new", body = WrittenRecord,
         headers(("ETag" = String, description = "The version"))),
        responses::Put
    ),
)]
pub(super) async fn put(
    State(gateway): State<Arc<Gateway>>,
    write: RecordWrite,
    ValueType(content_type): ValueType,
    PlainBody(body): PlainBody,
) -> Result<Response, ApiError> {
    let (bytes, permit) = read_body(&gateway, body, gateway.config.max_value).await?;
    let change = Change::Put(Value { bytes, content_type });
    write.execute(&gateway, change, permit).await
}

/// Patch a record
///
/// Applies a JSON merge patch (RFC 7396) to a record that is JSON.
#[utoipa::path(
    patch, path = "/v1/fences/{fence}/records/{*key}", operation_id = "patchRecord", tag = "records",
    params(parameters::Fence, parameters::Record, parameters::Token, parameters::Conditions, parameters::IdempotencyKey),
    request_body(content = serde_json::Value, content_type = "application/merge-patch+json"),
    responses(
        (status = 200, description = "The record has a new version", body = WrittenRecord,
         headers(("ETag" = String, description = "The version"))),
        responses::Patch
    ),
)]
pub(super) async fn patch(
    State(gateway): State<Arc<Gateway>>,
    write: RecordWrite,
    headers: HeaderMap,
    PlainBody(body): PlainBody,
) -> Result<Response, ApiError> {
    // Parameters such as a charset have no effect: JSON is UTF-8.
    let content_type = content_type(&headers).unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    if !media_type.eq_ignore_ascii_case(MERGE_PATCH) {
        let detail = format!("the body must be a JSON merge patch: send it with Content-Type: {MERGE_PATCH}");
        return Err(ApiError::new(MEDIA_TYPE_UNSUPPORTED, detail).header(ACCEPT_PATCH, MERGE_PATCH));
    }
    let max_value = gateway.config.max_value;
    let (bytes, permit) = read_body(&gateway, body, max_value).await?;
    let change = Change::Merge(MergePatch::new(&bytes, max_value)?);
    write.execute(&gateway, change, permit).await
}

/// Delete a record
///
/// Deleting a record that does not exist has no effect.
#[utoipa::path(
    delete, path = "/v1/fences/{fence}/records/{*key}", operation_id = "deleteRecord", tag = "records",
    params(parameters::Fence, parameters::Record, parameters::Token, parameters::Conditions, parameters::IdempotencyKey),
    responses((status = 204, description = "The record does not exist any more"), responses::Delete),
)]
pub(super) async fn delete(
    State(gateway): State<Arc<Gateway>>,
    write: RecordWrite,
) -> Result<Response, ApiError> {
    write.execute(&gateway, Change::Delete, None).await
}

/// Read a record
///
/// With a token, the read is fenced: it sees all writes of older holders, or is refused.
#[utoipa::path(
    get, path = "/v1/fences/{fence}/records/{*key}", operation_id = "readRecord", tag = "records",
    params(parameters::Fence, parameters::Record, parameters::OptionalToken, parameters::ReadConditions),
    responses(
        (status = 200, description = "The bytes, with the Content-Type that they were written with", body = Vec<u8>,
         content_type = "*/*",
         headers(("ETag" = String, description = "The version"), ("Last-Modified" = String))),
        (status = 304, description = "The client already has this version"),
        responses::Read
    ),
)]
pub(super) async fn read(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    ReadableFence(fence): ReadableFence,
    PathRecord(key): PathRecord,
    token: Option<FencingToken>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    // Check the token first. Otherwise an older holder could write between the read and the check.
    if let Some(token) = token {
        gateway
            .check_token(&client, &fence, &token, TokenUse::Read)
            .await?;
    }
    let record = gateway.read(gateway.store.read(&fence, &key)).await?;
    let Some(Record {
        value,
        version,
        updated_at,
    }) = record
    else {
        return Err(ApiError::new(
            RECORD_NOT_FOUND,
            "the fence has no record with this key",
        ));
    };
    let modified = SystemTime::from(updated_at);
    let is_known = conditions::is_known(&headers, version, modified)?;
    let modified = HeaderValue::from_str(&httpdate::fmt_http_date(modified));
    let text = HeaderValue::from_static;
    let mut response = HeaderMap::from_iter([
        (header::ETAG, entity_tag(version)),
        (header::LAST_MODIFIED, modified.expect("a date is ASCII text")),
        (header::CACHE_CONTROL, text("private, no-cache")),
    ]);
    if is_known {
        return Ok((StatusCode::NOT_MODIFIED, response).into_response());
    }
    let content_type = HeaderValue::from_str(&value.content_type);
    response.extend([
        (
            header::CONTENT_TYPE,
            content_type.unwrap_or(text(DEFAULT_MEDIA_TYPE)),
        ),
        (header::X_CONTENT_TYPE_OPTIONS, text("nosniff")),
        (header::CONTENT_SECURITY_POLICY, text(RECORD_POLICY)),
    ]);
    Ok((response, value.bytes).into_response())
}

/// List the records of a fence
///
/// Ordered by key, without values. With a token, the list is fenced, as a read is. A record that stays is
/// listed exactly once, also if others are written between two pages.
#[utoipa::path(
    get, path = "/v1/fences/{fence}/records", operation_id = "listRecords", tag = "records",
    params(parameters::Fence, parameters::OptionalToken, ListQuery),
    responses((status = 200, description = "A page", body = RecordList<'static>), responses::List),
)]
pub(super) async fn list(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    ReadableFence(fence): ReadableFence,
    token: Option<FencingToken>,
    StrictQuery(query): StrictQuery<ListQuery>,
) -> Result<Response, ApiError> {
    let limit = query.limit()?;
    if let Some(token) = token {
        gateway
            .check_token(&client, &fence, &token, TokenUse::Read)
            .await?;
    }
    // Read one more than the limit, to know whether there is a next page.
    let records = gateway
        .store
        .records(&fence, &query.prefix, &query.after, limit + 1);
    let mut records = gateway.read(records).await?;
    let next = next_page(&mut records, limit, |record| &record.key);
    Ok(uncached(RecordList {
        fence: fence.as_str(),
        next,
        records: records.into_iter().map(RecordEntry::from).collect(),
    }))
}
