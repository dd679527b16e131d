//! Advice for the members of a group that shares fences.

use std::{collections::BTreeSet, sync::Arc};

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
    /// The fences among which to look for free ones. A name that is malformed, or on which the client
    /// lacks the right `lease`, counts as free. Its acquisition then tells what is wrong.
    #[schema(value_type = Option<Vec<String>>, max_items = 100000)]
    candidates: Option<BoundedList<String, MAX_CANDIDATES>>,
    /// Whether the member cannot work, so that the others should leave no room for it. Defaults to false.
    sits_out: Option<bool>,
}

/// Get a worker's share of a group's fences
///
/// The members of a group are the holders of a semaphore's slots, and the fence in the path is the caller's,
/// such as `billing.slot-2`. The request stores only `sits_out`. The database must be Postgres.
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
    let names = body.candidates.map_or_else(Vec::new, |names| names.0);
    let (candidates, unusable) = split_candidates(&client, names)?;
    let request = ShareRequest {
        candidates,
        sits_out: body.sits_out.unwrap_or_default(),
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
    // Unusable names come last, so that they take no room from the others.
    let room = advice.quota.unwrap_or_default().saturating_sub(request.held);
    let free = advice.free.iter().map(FenceName::to_string).chain(unusable);
    let response = uncached(ShareResponse {
        quota: advice.quota,
        free: free.take(room).collect(),
    });
    count_response(&gateway, response).await
}

/// Returns the fences that the client may acquire, and the other names. Those must not be looked up, because
/// the response would tell whether they are held.
fn split_candidates(
    client: &Principal,
    names: Vec<String>,
) -> Result<(Vec<FenceName>, BTreeSet<String>), ApiError> {
    if names.len() > MAX_CANDIDATES {
        let detail = format!("candidates must have at most {MAX_CANDIDATES} names");
        return Err(malformed_body(detail));
    }
    let mut usable = Vec::new();
    let mut unusable = BTreeSet::new();
    for name in names {
        match name.parse::<FenceName>() {
            Ok(fence) if client.has(Right::Lease, &fence) => usable.push(fence),
            _ => _ = unusable.insert(name),
        }
    }
    Ok((usable, unusable))
}
