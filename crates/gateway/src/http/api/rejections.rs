//! Rejections: refused writes.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use fencegate::{FenceName, client::RejectionInfo, internal::handler::problem::ApiError};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::fences::uncached;
use crate::http::{Gateway, auth::*, extract::*, openapi::*};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct RejectionQuery {
    /// Only rejections of this fence.
    #[param(min_length = 1, max_length = 200)]
    fence: Option<String>,
    /// The `next` of the previous page.
    #[param(pattern = "^[1-9][0-9]{0,17}$")]
    after: Option<String>,
    /// Maximum length of the page. Defaults to 100.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    limit: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct RejectionList {
    rejections: Vec<RejectionInfo>,
    /// The `after` of the next page; null on the last one.
    next: Option<String>,
}

/// List refused writes
///
/// Newest first: the client, the token, and how late it was. Without `fence` the client needs the right
/// `admin` on all fences. A write's `key` is shown only with the right `read` on its fence. The list lacks
/// the refusals by protected tables: see `table_refusals` in `/v1/troubles`.
#[utoipa::path(
    get, path = "/v1/rejections", operation_id = "listRejections", tag = "monitoring",
    params(RejectionQuery),
    responses((status = 200, description = "A page", body = RejectionList), responses::Rejections),
)]
pub(super) async fn list(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    query: Result<StrictQuery<RejectionQuery>, ApiError>,
) -> Result<Response, ApiError> {
    let StrictQuery(query) = query?;
    let limit = page_limit(query.limit.as_deref())?;
    let fence: Option<FenceName> = query.fence.map(|fence| fence.parse()).transpose()?;
    match &fence {
        Some(fence) => client.require(&[Right::Read], fence)?,
        None => client.require_on_all(Right::Admin)?,
    }
    let before = page_number(query.after.as_deref())?;
    // Read one more than the limit, to know whether there is a next page.
    let rejections = gateway
        .locks
        .fences()
        .rejections(fence.as_ref(), before, limit + 1);
    let mut rejections = gateway.read(rejections).await?;
    let next = next_page(&mut rejections, limit, |rejection| &rejection.id);
    for rejection in &mut rejections {
        let may_read = |fence: FenceName| client.has(Right::Read, &fence);
        if !rejection.fence.parse().is_ok_and(may_read) {
            rejection.key = None;
        }
    }
    Ok(uncached(RejectionList {
        next,
        rejections: rejections.into_iter().map(RejectionInfo::from).collect(),
    }))
}
