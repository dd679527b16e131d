//! Calls of the user's own functions.

use std::sync::Arc;

use axum::{
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use fencegate::{
    FenceName,
    internal::{
        api::bodies::CallOperationRequest,
        handler::problem::{ApiError, types::*},
    },
};

use super::rows::write_result;
use crate::{
    http::{Config, Gateway, auth::*, extract::*, fenced_requests::WriteRequest, openapi::*},
    store::{Columns, Function, FunctionCall, FunctionFence, Operation, Served},
};

/// Call a function
///
/// One transaction enters the fence, and calls the function with the members of the body as named arguments.
#[utoipa::path(
    post, path = "/v1/fences/{fence}/functions/{function}", operation_id = "callFunction", tag = "rows",
    params(parameters::Fence, parameters::Function, parameters::Token, parameters::IdempotencyKey),
    request_body(content = Option<Object>, description = "An object with arguments by their names"),
    responses(
        (status = 200, description = "The result. For a set it is an array", body = Value),
        (status = 204, description = "The function returns `void`"),
        responses::Call
    ),
)]
pub(super) async fn call(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    WritableFence(fence): WritableFence,
    PathFunction(name): PathFunction,
    token: FencingToken,
    headers: HeaderMap,
    PlainBody(body): PlainBody,
) -> Result<Response, ApiError> {
    let function = served_function(&gateway.config, &name, &fence)?;
    refuse(
        &headers,
        &[header::IF_MATCH, header::IF_NONE_MATCH],
        "let the function check the condition",
    )?;
    let preferences = Preferences::of(&headers)?;
    check_row_headers(&gateway, &headers, Served::Function(&function)).await?;
    let idempotency_key = idempotency_key(&headers)?;
    let (bytes, permit) = read_body(&gateway, body, gateway.config.max_value).await?;
    require_json(&bytes, &media_type(&headers))?;
    let arguments = match without_surroundings(&bytes) {
        b"" => Columns::default(),
        json => parse_columns(json)?,
    };
    drop(bytes);
    let request = WriteRequest {
        idempotency_key,
        body: permit,
        ..WriteRequest::single(
            client,
            token,
            Operation::Call(FunctionCall {
                fence,
                function,
                arguments,
            }),
        )
    };
    preferences.ignored.check(&gateway, &request.operations).await?;
    let (replayed, _, written) = gateway.write(request).await?.into_single()?;
    Ok(match written.body {
        Some(json) => (replayed, write_result(&gateway, json)).into_response(),
        None => (StatusCode::NO_CONTENT, replayed, ()).into_response(),
    })
}

pub(super) fn parse_call_operation(
    request: CallOperationRequest,
    config: &Config,
    client: &Principal,
) -> Result<FunctionCall, ApiError> {
    let fence = request.fence.parse()?;
    // Authorize before the lookup, so that an unauthorized client cannot learn which functions are served.
    client.require(&[Right::Write], &fence)?;
    let function = served_function(config, &request.function, &fence)?;
    let arguments = request.arguments.as_deref().map_or("{}", |json| json.get());
    if arguments.len() > config.max_value {
        let detail = format!("the arguments must have at most {} bytes", config.max_value);
        return Err(ApiError::new(BODY_TOO_LARGE, detail));
    }
    Ok(FunctionCall {
        fence,
        function,
        arguments: parse_columns(arguments.as_bytes())?,
    })
}

/// Returns the function with this name, if the holder of `fence` may call it.
fn served_function(config: &Config, name: &str, fence: &FenceName) -> Result<Arc<Function>, ApiError> {
    let function = config.functions.iter().find(|function| function.name == name);
    let function = function.cloned().ok_or_else(|| {
        let detail = "this function is not served: check its spelling against the gateway's --function";
        ApiError::new(FUNCTION_NOT_FOUND, detail)
    })?;
    if matches!(&function.fence, FunctionFence::Fixed(own) if own != fence) {
        let detail = format!("fence {fence} does not guard this function: use the function's own fence");
        return Err(ApiError::new(FENCE_MISMATCH, detail));
    }
    Ok(function)
}
