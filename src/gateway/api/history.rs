//! The history of fences: who held them, and which ones had trouble.

use std::{cmp::Reverse, collections::HashSet, sync::Arc};

use axum::{extract::State, response::Response};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::fences::uncached;
use crate::{
    error::Error,
    fence::{TroubledFence, recent_times},
    gateway::{Gateway, auth::*, extract::*, openapi::*, problem::ApiError},
    http_api::{HistoryEntry, ScheduledTimeList, milliseconds, rfc3339},
};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct HistoryQuery {
    /// The `next` of the previous page.
    #[param(pattern = "^[1-9][0-9]{0,17}$")]
    after: Option<String>,
    /// Maximum length of the page. Defaults to 100.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    limit: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct TroubleQuery {
    /// Prefix of the names to list.
    #[serde(default)]
    #[param(max_length = 1024, pattern = r"^[^\x00-\x1f\x7f-\x9f]*$")]
    prefix: String,
    /// Maximum length of the list. Defaults to 100.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    limit: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct HistoryList {
    history: Vec<HistoryEntry>,
    /// Milliseconds since a run under the fence or one of its slots last succeeded, by the clock of the
    /// database; null if none has. If the history has jobs, only they count.
    since_success_ms: Option<u64>,
    /// The `after` of the next page; null on the last one.
    next: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct TroubleList {
    troubles: Vec<TroubleInfo>,
}

/// The newest trouble of a fence.
#[derive(Serialize, ToSchema)]
struct TroubleInfo {
    fence: String,
    /// When it happened, as RFC 3339.
    at: Option<String>,
    /// `failed`, `expired` or `forced` for the end of a lease, or `refused` for a write.
    trouble: String,
}

/// List the holders of a fence
///
/// Newest first, the present one included: from when to when each held the fence, and how its lease ended.
/// Leases that were released within a second are left out, unless they were jobs or replaced an expired one.
#[utoipa::path(
    get, path = "/v1/fences/{fence}/history", operation_id = "listHistory", tag = "fences",
    params(parameters::Fence, HistoryQuery),
    responses((status = 200, description = "A page", body = HistoryList), responses::History),
)]
pub(super) async fn list(
    State(gateway): State<Arc<Gateway>>,
    ReadableFence(fence): ReadableFence,
    StrictQuery(query): StrictQuery<HistoryQuery>,
) -> Result<Response, ApiError> {
    let (before, limit) = (
        page_number(query.after.as_deref())?,
        page_limit(query.limit.as_deref())?,
    );
    let fences = gateway.locks.fences();
    // One more, to know whether there is a next page.
    let mut history = gateway.read(fences.history(&fence, before, limit + 1)).await?;
    let since_success = gateway.read(fences.last_success(&fence)).await?;
    Ok(uncached(HistoryList {
        next: next_page(&mut history, limit, |holding| &holding.number),
        history: history.into_iter().map(HistoryEntry::from).collect(),
        since_success_ms: since_success.map(milliseconds),
    }))
}

/// List the scheduled times of a job
///
/// The latest 30, oldest first. Missing times are inferred from the usual interval between the others.
#[utoipa::path(
    get, path = "/v1/fences/{fence}/times", operation_id = "listScheduledTimes", tag = "fences",
    params(parameters::Fence),
    responses((status = 200, description = "Empty without runs of `once_for`", body = ScheduledTimeList),
              responses::History),
)]
pub(super) async fn times(
    State(gateway): State<Arc<Gateway>>,
    ReadableFence(fence): ReadableFence,
    NoQuery: NoQuery,
) -> Result<Response, ApiError> {
    let times = gateway
        .read(recent_times::read(&**gateway.locks.fences(), &fence))
        .await?;
    Ok(uncached(ScheduledTimeList {
        times: times.into_iter().map(Into::into).collect(),
    }))
}

/// List the fences that had trouble
///
/// Fences with a failed job, an expired lease, a force release or a refused write in the last 24 hours. Each
/// is listed once, with its newest trouble, and the newest comes first.
#[utoipa::path(
    get, path = "/v1/troubles", operation_id = "listTroubles", tag = "monitoring",
    params(TroubleQuery),
    responses((status = 200, description = "The newest ones", body = TroubleList), responses::ListFences),
)]
pub(super) async fn troubles(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    StrictQuery(query): StrictQuery<TroubleQuery>,
) -> Result<Response, ApiError> {
    check_names(&query.prefix, "")?;
    let limit = page_limit(query.limit.as_deref())?;
    let troubles = gateway.read(readable_troubles(&gateway, &client, &query.prefix, limit));
    let troubles = troubles.await?.into_iter().map(|trouble| TroubleInfo {
        fence: trouble.fence.to_string(),
        at: rfc3339(trouble.at),
        trouble: trouble.trouble,
    });
    Ok(uncached(TroubleList {
        troubles: troubles.collect(),
    }))
}

/// Returns the newest troubles of the fences that the client may read.
async fn readable_troubles(
    gateway: &Gateway,
    client: &Principal,
    prefix: &str,
    limit: u32,
) -> Result<Vec<TroubledFence>, Error> {
    let mut found = Vec::new();
    for pattern in client.rights().fences(Right::Read, prefix) {
        found.extend(gateway.locks.fences().troubled(pattern.text(), limit).await?);
    }
    found.sort_by_key(|trouble| Reverse(trouble.at));
    // Patterns may overlap, and the name of one fence is also the prefix of others.
    let mut seen = HashSet::new();
    found.retain(|trouble| client.has(Right::Read, &trouble.fence) && seen.insert(trouble.fence.clone()));
    found.truncate(limit as usize);
    Ok(found)
}
