//! Health checks and metrics.
//!
//! A gateway is ready if it can do something useful. Without the lock service it still writes, and without
//! the database it still renews the leases of another lock service.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use fencegate::{
    DatabaseError,
    client::{DependencyHealth, GatewayHealth, ServerHealth},
    internal::api::bodies::rfc3339,
};
use parking_lot::Mutex;
use serde::Serialize;
use time::OffsetDateTime;
use utoipa::ToSchema;

use super::fences::uncached;
use crate::{
    http::{Gateway, auth::*, no_answer_within, openapi::*},
    overview,
    store::StoreError,
};

pub(in crate::http) const LIVEZ_PATH: &str = "/livez";
pub(in crate::http) const READYZ_PATH: &str = "/readyz";
pub(in crate::http) const METRICS_PATH: &str = "/metrics";

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns whether monitoring systems request this route every few seconds.
pub(in crate::http) fn is_probe(route: &str) -> bool {
    [LIVEZ_PATH, READYZ_PATH, METRICS_PATH].contains(&route)
}

#[derive(Serialize, ToSchema)]
struct Liveness {
    status: &'static str,
}

/// Since when the health checks of the database and of the lock service have failed. Changes are logged.
#[derive(Default)]
pub(in crate::http) struct HealthState(Mutex<[Option<OffsetDateTime>; 2]>);

/// The health of a gateway's servers: `None`, or the problem.
pub(super) struct HealthReport {
    is_ready: bool,
    needs_migration: bool,
    store: Option<String>,
    lock_service: Option<String>,
    down_since: [Option<OffsetDateTime>; 2],
}

impl Gateway {
    pub(super) async fn check_health(&self) -> HealthReport {
        let timeout = self.config.probe_timeout;
        let detail = no_answer_within(timeout);
        let (metrics, started) = (&self.telemetry.metrics, Instant::now());
        let check_store = async {
            let checked = tokio::time::timeout(timeout, self.store.check()).await;
            let server = self.locks.fences().service_name();
            metrics.health_checked(server, started.elapsed());
            checked
                .unwrap_or_else(|_| Err(DatabaseError::Unavailable(detail.clone()).into()))
                .err()
        };
        let check_lock_service = async {
            let service = self.locks.service()?;
            let problem = overview::check_lock_service(&self.locks, timeout).await;
            metrics.health_checked(service.name(), started.elapsed());
            problem
        };
        let (store_error, mut lock_service) = tokio::join!(check_store, check_lock_service);
        let store = store_error.as_ref().map(ToString::to_string);
        let needs_migration = matches!(
            store_error,
            Some(StoreError::Database(DatabaseError::NotMigrated(_)))
        );
        let is_ready = match store_error {
            None => true,
            Some(StoreError::Database(DatabaseError::Unavailable(_))) => {
                self.locks.service().is_some() && lock_service.is_none()
            }
            // For example not migrated: an operator has to act, and no other request succeeds until then.
            Some(_) => false,
        };
        let down_since = self
            .health
            .update([("database", &store), ("lock service", &lock_service)]);
        if self.locks.service().is_none() {
            lock_service.clone_from(&store);
        }
        metrics.health(store.is_none(), lock_service.is_none());
        HealthReport {
            is_ready,
            needs_migration,
            store,
            lock_service,
            down_since,
        }
    }

    /// Returns the servers' health. Only admins see the errors, which may contain an address or a user name.
    pub(super) fn servers_for(&self, client: &Principal, report: &HealthReport) -> Vec<ServerHealth> {
        let is_admin = client.rights().include_all_fences(Right::Admin);
        let redact = |problem: &String| {
            if is_admin {
                problem.clone()
            } else {
                "it fails the gateway's health check".to_owned()
            }
        };
        let store = if report.needs_migration && !is_admin {
            Some("fencegate's tables are missing or too old: run `fencegate migrate`".to_owned())
        } else {
            report.store.as_ref().map(redact)
        };
        let lock_service = report.lock_service.as_ref().map(redact);
        let mut servers = overview::describe_servers(&self.locks, store, lock_service);
        servers[0].needs_migration = report.needs_migration;
        for (server, since) in servers.iter_mut().zip(report.down_since) {
            server.down_since = since.and_then(rfc3339);
        }
        servers
    }
}

impl HealthState {
    pub(in crate::http) fn is_database_down(&self) -> bool {
        let [database, _] = *self.0.lock();
        database.is_some()
    }

    fn update(&self, results: [(&str, &Option<String>); 2]) -> [Option<OffsetDateTime>; 2] {
        let mut down_since = self.0.lock();
        for (since, (server, problem)) in down_since.iter_mut().zip(results) {
            match (*since, problem) {
                (None, Some(error)) => {
                    tracing::warn!(server, error, "health check failed");
                    *since = Some(OffsetDateTime::now_utc());
                }
                (Some(_), None) => {
                    tracing::info!(server, "health check succeeded again");
                    *since = None;
                }
                _ => {}
            }
        }
        *down_since
    }
}

/// Checks the database and the lock service regularly, as long as the gateway runs.
pub(in crate::http) async fn monitor_health(gateway: Arc<Gateway>) {
    loop {
        if gateway.check_health().await.store.is_none() {
            gateway.update_table_refusal_metric().await;
        }
        tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
    }
}

/// Check whether the process is alive
#[utoipa::path(
    get, path = "/livez", operation_id = "live", tag = "monitoring",
    responses((status = 200, description = "It is", body = Liveness), responses::Live),
)]
pub(super) async fn live() -> Response {
    uncached(Liveness { status: "ok" })
}

/// Check whether the gateway can serve requests
#[utoipa::path(
    get, path = "/readyz", operation_id = "ready", tag = "monitoring",
    responses((status = 200, description = "Ready, at least in part: see `store` and `lock_service`", body = GatewayHealth,
               headers(("Degraded" = bool, description = "Present if the database or the lock service fails its check"))),
              (status = 503, description = "Not ready, or shutting down", body = GatewayHealth), responses::Ready),
)]
pub(super) async fn ready(State(gateway): State<Arc<Gateway>>, client: Principal) -> Response {
    let report = gateway.check_health().await;
    let (code, status) = if gateway.draining.is_cancelled() {
        (StatusCode::SERVICE_UNAVAILABLE, "draining")
    } else if report.is_ready {
        (StatusCode::OK, "ready")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "not-ready")
    };
    let (store, lock_service) = (gateway.store.describe(), gateway.locks.service_name().to_owned());
    let is_admin = client.rights().include_all_fences(Right::Admin);
    let has_rights = *client.rights() != Rights::default();
    // This header is for load balancers, which have no credentials to see the details.
    let is_degraded = report.is_ready && (report.store.is_some() || report.lock_service.is_some());
    let degraded = is_degraded.then_some([("degraded", "true")]);
    let body = GatewayHealth {
        status: status.into(),
        servers: if has_rights {
            gateway.servers_for(&client, &report)
        } else {
            Vec::new()
        },
        store: is_admin.then_some(DependencyHealth {
            name: store,
            problem: report.store,
        }),
        lock_service: is_admin.then_some(DependencyHealth {
            name: lock_service,
            problem: report.lock_service,
        }),
        date: None,
    };
    (code, degraded, uncached(body)).into_response()
}

/// The metrics of this gateway, for Prometheus
#[utoipa::path(
    get, path = "/metrics", operation_id = "scrapeMetrics", tag = "monitoring",
    responses((status = 200, description = "All metrics", body = String, content_type = "text/plain"), responses::Metrics),
)]
pub(super) async fn metrics(State(gateway): State<Arc<Gateway>>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, gateway.render_metrics()).into_response()
}
