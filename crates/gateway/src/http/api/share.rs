//! Advice for the members of a group that shares fences.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use fencegate::{
    Error, FenceName,
    internal::{
        api::bodies::ShareResponse,
        fence::ShareRequest,
        handler::problem::{ApiError, types::*},
    },
};
use serde::Deserialize;
use utoipa::ToSchema;

use super::fences::uncached;
use crate::http::{Gateway, auth::*, extract::*, openapi::*};

const MAX_CANDIDATES: usize = 100_000;

/// What the member knows.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ShareRequest)]
pub(super) struct ShareBody {
    /// How many fences the group shares.
    #[schema(example = 200)]
    total: u32,
    /// How many of them the member holds. Defaults to 0.
    held: Option<u32>,
    /// The fences among which to look for free ones. Each needs the right `lease`.
    #[schema(value_type = Option<Vec<String>>, max_items = 100000)]
    candidates: Option<BoundedList<String, MAX_CANDIDATES>>,
}

/// Get a worker's share of a group's fences
///
/// The members of a group are the holders of a semaphore's slots, and the fence in the path is the caller's,
/// such as `billing.slot-2`. The request changes nothing. The database must be Postgres.
#[utoipa::path(
    post, path = "/v1/fences/{fence}/share", operation_id = "share", tag = "leases",
    params(parameters::Fence),
    request_body = ShareBody,
    responses((status = 200, description = "The quota, and free fences", body = ShareResponse), responses::Share),
)]
pub(super) async fn advise(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    LeasableFence(slot): LeasableFence,
    NoQuery: NoQuery,
    PlainBody(body): PlainBody,
) -> Result<Response, ApiError> {
    // The names of a thousand tenants would exceed `max_json`.
    let (bytes, _permit) = read_body(&gateway, body, gateway.config.max_transaction).await?;
    let body: ShareBody = parse_json(&bytes)?;
    let request = ShareRequest {
        candidates: parse_candidates(&client, body.candidates.map_or_else(Vec::new, |names| names.0))?,
        total: body.total as usize,
        held: body.held.unwrap_or_default() as usize,
        slot,
    };
    if !request.slot.is_slot() {
        let detail = "the fence must be a slot, such as billing.slot-1: acquire the group with `limit`, and \
            use the fence of that lease";
        return Err(ApiError::new(NAME_MALFORMED, detail));
    }
    let advice = match gateway.read(gateway.locks.fences().share(&request)).await {
        Err(Error::Option(detail)) => return Err(ApiError::new(NOT_ALLOWED, detail)),
        advice => advice?,
    };
    let response = uncached(ShareResponse {
        quota: advice.quota,
        free: advice.free.iter().map(FenceName::to_string).collect(),
    });
    count_response(&gateway, response).await
}

/// Fails unless the client may acquire each candidate, because the response tells whether they are free.
fn parse_candidates(client: &Principal, names: Vec<String>) -> Result<Vec<FenceName>, ApiError> {
    if names.len() > MAX_CANDIDATES {
        let detail = format!("candidates must have at most {MAX_CANDIDATES} names");
        return Err(malformed_body(detail));
    }
    let parse = |name: String| {
        let fence = name.parse()?;
        client.require(&[Right::Lease], &fence)?;
        Ok(fence)
    };
    names.into_iter().map(parse).collect()
}
