//! The history of fences: who held them, and which ones had trouble.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use fencegate::{
    client::HistoryEntry,
    internal::{
        api::bodies::{ScheduledTimeList, milliseconds},
        handler::problem::ApiError,
    },
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::fences::{readable_names, uncached};
use crate::{
    http::{Gateway, auth::*, extract::*, openapi::*, protection_check::may_see_table},
    overview::{ClientInfo, Overview},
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
    #[param(max_length = 1024, pattern = r"^[^\x00-\x1f\x7f]*$")]
    prefix: String,
    /// A part of the names to list, or of the label or client in an entry of `fences`, `troubled_leases` or
    /// `refusals`. The case of ASCII letters does not matter.
    #[serde(default)]
    #[param(max_length = 1024, pattern = r"^[^\x00-\x1f\x7f]*$")]
    search: String,
    /// Maximum length of each list. Defaults to 100.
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
    // Read one more than the limit, to know whether there is a next page.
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
    let times = gateway.read(gateway.locks.fences().recent_times(&fence)).await?;
    Ok(uncached(ScheduledTimeList {
        times: times.into_iter().map(Into::into).collect(),
    }))
}

/// Show what needs attention
///
/// Whether a server is down, whether each job has run, and who holds what. `troubles` has the fences with a
/// failed job, an expired lease, a force release or a refused write in the last 24 hours, each with its
/// newest trouble. The lists have only fences that the client may read. To see a table with a fence
/// column or in optional mode, a client needs that right on all fences.
#[utoipa::path(
    get, path = "/v1/troubles", operation_id = "listTroubles", tag = "monitoring",
    params(TroubleQuery),
    responses((status = 200, description = "The overview", body = Overview), responses::ListFences),
)]
pub(super) async fn troubles(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    StrictQuery(query): StrictQuery<TroubleQuery>,
) -> Result<Response, ApiError> {
    let filter = readable_names(&client, &query.prefix, &query.search)?;
    let limit = page_limit(query.limit.as_deref())?;
    let servers = async { gateway.servers_for(&client, &gateway.check_health().await) };
    let overview = Overview::read(&gateway.locks, &filter, limit, servers);
    let mut overview = gateway.read(overview).await?;
    overview.lost_protections = gateway.protections.lost(&client);
    (overview.protected_tables, overview.protected_table_count) =
        gateway.protections.tables(&client, &query.search, limit);
    overview.select_table_refusals(|fence| may_see_table(&client, fence), &query.search, limit);
    overview.client = (!client.is_anonymous()).then(|| describe_client(&client));
    Ok(uncached(overview))
}

fn describe_client(client: &Principal) -> ClientInfo {
    let patterns = client.rights().fences(Right::Read, "").into_iter();
    let readable = patterns.map(|pattern| match pattern {
        FencePattern::Prefix(prefix) => format!("{prefix}*"),
        FencePattern::Name(name) => name.to_string(),
    });
    ClientInfo {
        name: client.name().into(),
        readable: readable.collect(),
    }
}
