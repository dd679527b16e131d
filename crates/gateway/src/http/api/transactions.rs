//! Transactions: several writes under several fences, all or none.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Extension,
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use fencegate::{
    FenceName,
    client::OperationResult,
    internal::{
        api::bodies::{
            CallOperationRequest, CompleteOperationRequest, JsonText, OperationKind, OperationRequest,
            RowOperationRequest, TransactionResult,
        },
        handler::problem::{ApiError, types::*},
    },
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::{
    functions::parse_call_operation,
    rows::{parse_row_operation, write_result},
};
use crate::{
    http::{
        Config, Gateway, auth::*, extract::*, fenced_requests::WriteRequest,
        middleware::access_log::BodyFences, openapi::*,
    },
    store::{Change, Operation, RecordOperation, Value, WriteResult},
};

/// The maximum number of operations, and of tokens, in a transaction.
const MAX_OPERATIONS: usize = 128;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = TransactionRequest)]
struct TransactionBody {
    /// Tokens, by fence. All are checked, also those without an operation.
    #[schema(value_type = BTreeMap<String, String>)]
    tokens: UniqueKeys<String, MAX_OPERATIONS>,
    /// Executed in this order.
    #[schema(value_type = Vec<AnyOperation>, min_items = 1, max_items = 128)]
    operations: BoundedList<Box<RawValue>, MAX_OPERATIONS>,
}

/// The operations in the description of the API. `table` and `op` tell them apart.
#[derive(ToSchema)]
#[serde(untagged)]
#[allow(dead_code, reason = "only its schema is used")]
enum AnyOperation {
    Record(OperationRequest),
    Row(RowOperationRequest),
    Call(CallOperationRequest),
    Complete(CompleteOperationRequest),
}

#[derive(Deserialize)]
struct OperationTarget {
    table: Option<IgnoredAny>,
    op: Option<String>,
}

/// Write records and rows, and call functions, under several fences: all or none
#[utoipa::path(
    post, path = "/v1/transactions", operation_id = "transact", tag = "records",
    params(parameters::IdempotencyKey),
    request_body = TransactionBody,
    responses((status = 200, description = "All operations were executed", body = TransactionResult), responses::Transact),
)]
pub(super) async fn transact(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    NoQuery: NoQuery,
    headers: HeaderMap,
    PlainBody(body): PlainBody,
) -> Result<Response, ApiError> {
    // Only the body names the fences. A client that may write to none must not take memory for it.
    if !client.rights().include_any_fence(Right::Write) {
        let detail = "the client needs the right write on each fence of the transaction";
        return Err(ApiError::new(FORBIDDEN, detail));
    }
    let unsupported = [header::IF_MATCH, header::IF_NONE_MATCH];
    refuse(
        &headers,
        &unsupported,
        "give each operation its if_match or if_none_match",
    )?;
    let preferences = Preferences::of(&headers)?;
    let config = &gateway.config;
    let idempotency_key = idempotency_key(&headers)?;
    let (bytes, body) = read_body(&gateway, body, config.max_transaction).await?;
    let (tokens, operations) = parse(&bytes, config, &client)?;
    drop(bytes);
    let fences = Extension(BodyFences::new(tokens.keys()));
    let request = WriteRequest {
        client,
        tokens,
        operations,
        is_transaction: true,
        conditions: Vec::new(),
        idempotency_key,
        returns_rows: false,
        body,
    };
    Ok((fences, execute(&gateway, request, preferences).await).into_response())
}

async fn execute(
    gateway: &Arc<Gateway>,
    request: WriteRequest,
    preferences: Preferences,
) -> Result<Response, ApiError> {
    preferences.ignored.check(gateway, &request.operations).await?;
    let outcome = gateway.write(request).await?;
    let replayed = outcome.replayed_header();
    let results = outcome.results.into_iter().map(operation_result).collect();
    let json = serde_json::to_string(&TransactionResult { results }).expect("results are JSON");
    Ok((replayed, write_result(gateway, json)).into_response())
}

fn parse(
    bytes: &[u8],
    config: &Config,
    client: &Principal,
) -> Result<(BTreeMap<FenceName, FencingToken>, Vec<Operation>), ApiError> {
    let request: TransactionBody = parse_json(bytes)?;
    if !(1..=MAX_OPERATIONS).contains(&request.operations.0.len()) || request.tokens.0.len() > MAX_OPERATIONS
    {
        return Err(malformed_body(format!(
            "a transaction must have 1 to {MAX_OPERATIONS} operations, and at most {MAX_OPERATIONS} tokens"
        )));
    }
    let mut tokens = BTreeMap::new();
    for (fence, token) in &request.tokens.0 {
        let fence: FenceName = fence.parse()?;
        client.require(&[Right::Write], &fence)?;
        let token = FencingToken::parse(token).map_err(|error| ApiError::from(error).fence(&fence))?;
        tokens.insert(fence, token);
    }
    let mut operations = Vec::with_capacity(request.operations.0.len());
    for (index, operation) in request.operations.0.iter().enumerate() {
        let operation = parse_any_operation(operation.get().as_bytes(), config, client);
        let operation = operation.map_err(|error| error.operation(index))?;
        client.require(&[Right::Write], operation.fence())?;
        operations.push(operation);
    }
    let fences = operations.iter().map(Operation::fence);
    if let Some(fence) = fences.filter(|fence| !tokens.contains_key(fence)).min() {
        let detail = format!("an operation writes under fence {fence}: add the token of its lease to tokens");
        return Err(ApiError::new(TOKEN_REQUIRED, detail).fence(fence));
    }
    Ok((tokens, operations))
}

fn parse_any_operation(json: &[u8], config: &Config, client: &Principal) -> Result<Operation, ApiError> {
    let target: OperationTarget = parse_json(json)?;
    match (target.op.as_deref(), target.table) {
        (Some("complete"), _) => {
            let request: CompleteOperationRequest = parse_json(json)?;
            Ok(Operation::Complete(request.fence.parse()?))
        }
        (Some("call"), _) => parse_call_operation(parse_json(json)?, config, client).map(Operation::Call),
        (_, Some(_)) => parse_row_operation(parse_json(json)?, config, client).map(Operation::Row),
        (_, None) => parse_operation(parse_json(json)?, None, config.max_value).map(Operation::Record),
    }
}

/// `path_fence` is the fence in the path of the request, if there is one.
pub(super) fn parse_operation(
    request: OperationRequest,
    path_fence: Option<&FenceName>,
    max_value: usize,
) -> Result<RecordOperation, ApiError> {
    let fence = match (path_fence, request.fence) {
        (None, Some(fence)) => fence.parse()?,
        (Some(fence), None) => fence.clone(),
        (None, None) => return Err(malformed_body("name the operation's fence")),
        (Some(_), Some(_)) => return Err(malformed_body("leave out fence: the path names it")),
    };
    let key = request.key.parse()?;
    let condition = conditions::of_operation(request.if_match.as_deref(), request.if_none_match.as_deref())?;
    let (bytes, default_type) = match (request.op, request.value, request.value_base64) {
        (OperationKind::Delete, None, None) if request.content_type.is_none() => {
            return Ok(RecordOperation {
                fence,
                key,
                change: Change::Delete,
                condition,
            });
        }
        (OperationKind::Delete, ..) => {
            return Err(malformed_body("a delete must not have a value or a content_type"));
        }
        (OperationKind::Put, Some(json), None) => (json.get().as_bytes().to_vec(), "application/json"),
        (OperationKind::Put, None, Some(text)) => {
            // The program `base64` writes lines of 76 characters.
            let bytes = BASE64_STANDARD.decode(text.replace(|c: char| c.is_ascii_whitespace(), ""));
            (
                bytes.map_err(|error| malformed_body(format!("value_base64: {error}")))?,
                DEFAULT_MEDIA_TYPE,
            )
        }
        (OperationKind::Put, ..) => {
            return Err(malformed_body("a put must have either a value or a value_base64"));
        }
    };
    let content_type = request.content_type.unwrap_or_else(|| default_type.into());
    if bytes.len() > max_value {
        return Err(ApiError::new(
            BODY_TOO_LARGE,
            format!("the value must have at most {max_value} bytes"),
        ));
    }
    if !is_media_type(&content_type) {
        return Err(malformed_body(format!("content_type {MEDIA_TYPE_RULE}")));
    }
    Ok(RecordOperation {
        fence,
        key,
        change: Change::Put(Value { bytes, content_type }),
        condition,
    })
}

fn operation_result((operation, written): (Operation, WriteResult)) -> OperationResult {
    let (table, key) = match &operation {
        Operation::Record(record) => (None, record.key.to_string()),
        Operation::Row(row) => (Some(row.table.name.clone()), row.written_key(&written)),
        Operation::Bulk(_) | Operation::Call(_) | Operation::Complete(_) => (None, String::new()),
    };
    let result = written
        .body
        .map(|json| RawValue::from_string(json).expect("Postgres returns JSON"));
    OperationResult {
        fence: operation.fence().to_string(),
        table,
        key,
        version: written.version,
        existed: written.existed,
        result: result.map(JsonText),
    }
}
