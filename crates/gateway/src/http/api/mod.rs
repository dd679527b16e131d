//! The HTTP API: one file for each group of routes. Each route stands beside its OpenAPI description.
//!
//! For a new route, list its errors in `openapi/responses.rs`, test its rights in
//! `tests/gateway/security/authentication.rs`, and regenerate `docs/openapi.json`.

mod bulk_writes;
mod dashboard;
mod events;
mod fences;
mod functions;
mod health;
mod history;
mod leases;
mod records;
mod rejections;
mod row_reads;
mod rows;
mod served;
mod share;
mod transactions;
mod unrouted;

use std::sync::{Arc, LazyLock};

use axum::{
    Router,
    http::header,
    response::{IntoResponse, Response},
};
use fencegate::internal::handler::problem::{ApiError, types::*};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    Gateway,
    openapi::{self, responses},
};

pub(super) use health::{HealthState, LIVEZ_PATH, METRICS_PATH, READYZ_PATH, is_probe, monitor_health};

/// The description that the gateway serves.
pub static OPENAPI_JSON: LazyLock<String> = LazyLock::new(|| openapi::to_json(described_routes()));

/// All routes, with their descriptions.
fn described_routes() -> OpenApiRouter<Arc<Gateway>> {
    openapi::router()
        .routes(routes!(leases::acquire, leases::renew, leases::release))
        .routes(routes!(share::advise))
        .routes(routes!(fences::list))
        .routes(routes!(fences::show))
        .routes(routes!(fences::check))
        .routes(routes!(history::list))
        .routes(routes!(history::times))
        .routes(routes!(history::troubles))
        .routes(routes!(
            records::read,
            records::put,
            records::patch,
            records::delete
        ))
        .routes(routes!(records::list, bulk_writes::write))
        .routes(routes!(row_reads::read, rows::put, rows::patch, rows::delete))
        .routes(routes!(row_reads::list, rows::insert))
        .routes(routes!(functions::call))
        .routes(routes!(served::list))
        .routes(routes!(transactions::transact))
        .routes(routes!(rejections::list))
        .routes(routes!(events::listen))
        .merge(probes())
        .routes(routes!(describe))
        .routes(routes!(describe_portable))
        .routes(routes!(dashboard::show))
}

/// Get the OpenAPI description
#[utoipa::path(
    get, path = "/openapi.json", operation_id = "describe", tag = "monitoring",
    responses((status = 200, description = "OpenAPI 3.1", body = Object, content_type = "application/json"),
              responses::Describe),
)]
async fn describe() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, OPENAPI_JSON.as_str()).into_response()
}

/// Get the same description as at `/openapi.json`
#[utoipa::path(
    get, path = "/openapi-portable.json", operation_id = "describePortable", tag = "monitoring",
    responses((status = 200, description = "OpenAPI 3.1", body = Object, content_type = "application/json"),
              responses::Describe),
)]
async fn describe_portable() -> Response {
    describe().await
}

fn probes() -> OpenApiRouter<Arc<Gateway>> {
    OpenApiRouter::new()
        .routes(routes!(health::live))
        .routes(routes!(health::ready))
        .routes(routes!(health::metrics))
}

pub(super) fn routes() -> Router<Arc<Gateway>> {
    let (routes, _) = described_routes().split_for_parts();
    routes
        .fallback(unrouted::unknown_path)
        .method_not_allowed_fallback(unrouted::unknown_method)
}

/// The routes for connections over the limit: health checks and metrics.
pub(super) fn reserved_routes() -> Router<Arc<Gateway>> {
    let (routes, _) = probes().split_for_parts();
    routes.fallback(async || {
        let detail = "the gateway has reached its connection limit: try again later, or use another gateway";
        ApiError::new(TOO_MANY_CONNECTIONS, detail)
    })
}
