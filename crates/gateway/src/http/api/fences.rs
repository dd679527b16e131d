//! Fences: their holders, and whether a token may write.

use std::sync::Arc;

use axum::{
    Json,
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};
use fencegate::{
    Error,
    client::{FenceInfo, FenceStatus},
    internal::{
        fence::{Fence, NameFilter},
        handler::problem::{ApiError, types::*},
    },
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::http::{Gateway, auth::*, extract::*, openapi::*, refused_tokens::TokenUse};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct FenceQuery {
    /// Prefix of the names to list.
    #[serde(default)]
    #[param(max_length = 1024, pattern = r"^[^\x00-\x1f\x7f]*$")]
    prefix: String,
    /// A part of the names to list. The case of ASCII letters does not matter.
    #[serde(default)]
    #[param(max_length = 1024, pattern = r"^[^\x00-\x1f\x7f]*$")]
    search: String,
    /// The `next` of the previous page.
    #[serde(default)]
    #[param(max_length = 1024, pattern = r"^[^\x00-\x1f\x7f]*$")]
    after: String,
    /// Maximum length of the page. Defaults to 100.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    limit: Option<String>,
    /// Only fences that are held. A page may then be shorter than `limit`, though another one follows.
    #[serde(default)]
    held: bool,
    /// Only fences that are not held, likewise.
    #[serde(default)]
    free: bool,
}

#[derive(Serialize, ToSchema)]
struct FenceList {
    fences: Vec<FenceInfo>,
    /// The `after` of the next page; null on the last one.
    next: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct TokenCheck<'a> {
    fence: &'a str,
    /// Number of the current token, which is the one that was sent.
    #[schema(example = "1042")]
    current: String,
}

/// List fences
///
/// The fences that the client may read, ordered by name, with their holders. Idle ones may have been deleted.
#[utoipa::path(
    get, path = "/v1/fences", operation_id = "listFences", tag = "fences",
    params(FenceQuery),
    responses((status = 200, description = "A page", body = FenceList), responses::ListFences),
)]
pub(super) async fn list(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    query: Result<StrictQuery<FenceQuery>, ApiError>,
) -> Result<Response, ApiError> {
    let StrictQuery(query) = query?;
    check_names(&query.prefix, &query.after)?;
    let limit = page_limit(query.limit.as_deref())?;
    let filter = readable_names(&client, &query.prefix, &query.search)?;
    // Setting both `held` and `free`, or neither, lists all fences.
    let is_held = (query.held != query.free).then_some(query.held);
    // Read one more than the limit, to know whether there is a next page.
    let mut fences = if is_held.is_none() && query.search.is_empty() {
        gateway
            .read(readable_fences(&gateway, &client, &query, limit + 1))
            .await?
    } else {
        let found = gateway
            .locks
            .fences()
            .search(&filter, is_held, &query.after, limit + 1);
        gateway.read(found).await?
    };
    let next = next_page(&mut fences, limit, |fence| &fence.name);
    gateway.locks.describe_fences(&mut fences).await;
    // The lock service may know that a lock has ended.
    fences.retain(|fence| is_held.is_none_or(|is_held| fence.is_held == is_held));
    let fences = fences.into_iter().map(FenceInfo::from).collect();
    Ok(uncached(FenceList { fences, next }))
}

/// Returns the filter for the fences that a client has asked for, and may read.
pub(super) fn readable_names(client: &Principal, prefix: &str, search: &str) -> Result<NameFilter, ApiError> {
    check_names(prefix, search)?;
    let mut filter = NameFilter {
        search: search.into(),
        ..NameFilter::default()
    };
    for pattern in client.rights().fences(Right::Read, prefix) {
        match pattern {
            FencePattern::Prefix(prefix) => filter.prefixes.push(prefix.into()),
            FencePattern::Name(name) => filter.names.push(name.to_string()),
        }
    }
    Ok(filter)
}

/// Returns up to `limit` fences that the client may read. It queries only the client's name patterns, so
/// other fences do not slow the page down.
async fn readable_fences(
    gateway: &Gateway,
    client: &Principal,
    query: &FenceQuery,
    limit: u32,
) -> Result<Vec<Fence>, Error> {
    let (fences, mut found) = (gateway.locks.fences(), Vec::new());
    for pattern in client.rights().fences(Right::Read, &query.prefix) {
        match pattern {
            FencePattern::Prefix(prefix) => found.extend(fences.fences(&prefix, &query.after, limit).await?),
            FencePattern::Name(name) if name.as_str() > query.after.as_str() => {
                found.extend(fences.fence(&name).await?)
            }
            FencePattern::Name(_) => {}
        }
    }
    // Patterns may overlap.
    found.sort_by(|a, b| a.name.cmp(&b.name));
    found.dedup_by(|a, b| a.name == b.name);
    found.truncate(limit as usize);
    Ok(found)
}

/// Show a fence
///
/// Its current token, and the holder of its lock.
#[utoipa::path(
    get, path = "/v1/fences/{fence}", operation_id = "showFence", tag = "fences",
    params(parameters::Fence),
    responses((status = 200, description = "The fence", body = FenceStatus), responses::ShowFence),
)]
pub(super) async fn show(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    ReadableFence(name): ReadableFence,
    NoQuery: NoQuery,
) -> Result<Response, ApiError> {
    let locks = &gateway.locks;
    let stored = gateway.read(locks.fences().fence(&name)).await?;
    let Some(described) = locks
        .describe_fence(&name, stored, gateway.config.probe_timeout)
        .await
    else {
        return Err(ApiError::new(
            FENCE_NOT_FOUND,
            "no client has ever acquired this fence, or it was deleted as idle",
        ));
    };
    Ok(uncached(FenceStatus {
        may_force_release: gateway.require_operator(&client, &name).is_ok(),
        ..described.into()
    }))
}

/// Check whether a token may write
///
/// For resources outside the database. The answer is already old when it arrives: another client may have
/// acquired the fence meanwhile.
#[utoipa::path(
    post, path = "/v1/fences/{fence}/check", operation_id = "checkToken", tag = "fences",
    params(parameters::Fence, parameters::Token),
    responses((status = 200, description = "The token is the current one", body = TokenCheck<'static>), responses::Check),
)]
pub(super) async fn check(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    PathFence(fence): PathFence,
    query: Result<NoQuery, ApiError>,
    token: Result<FencingToken, ApiError>,
) -> Result<Response, ApiError> {
    client.require(&[Right::Read, Right::Write], &fence)?;
    query?;
    let token = gateway
        .check_token(&client, &fence, &token?, TokenUse::Read)
        .await?;
    Ok(uncached(TokenCheck {
        fence: fence.as_str(),
        current: token.number().to_string(),
    }))
}

/// A JSON response that no cache may store.
pub(super) fn uncached(body: impl Serialize) -> Response {
    ([(header::CACHE_CONTROL, "no-store")], Json(body)).into_response()
}
