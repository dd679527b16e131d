//! The gateway: an HTTP service for leases, and for records that refuse stale writers.
//!
//! It is stateless: any number of gateways can serve the same database and lock service.
//!
//! A request passes `middleware` and `auth`, and then reaches a handler in `api`. The library's `problem`
//! turns errors into responses.
//!
//! If a client disconnects, its write goes on, because half a write helps no client. Its lease request is
//! cancelled, because a lease without a client would lock out all others.

mod accept_queue;
mod api;
pub mod auth;
mod cleanup;
mod config;
mod connection_limit;
mod events;
mod extract;
mod fenced_requests;
mod file_reload;
mod gateway_url;
mod job_delivery;
mod metrics;
mod middleware;
mod openapi;
mod protection_check;
mod proxy_nonce;
mod referenced_file;
mod refused_tokens;
mod server;
mod store_errors;
mod table_refusals;
mod telemetry;
pub mod tls;

use std::{sync::Arc, time::Duration};

use fencegate::{DatabaseError, Error, Locks, internal::lock::RequestTimeout};
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub use api::OPENAPI_JSON;
pub use config::Config;
pub use extract::{conditions, path, token};
pub use gateway_url::GatewayUrl;
pub use metrics::{METRICS, Metric, MetricKind, count_dropped_log_line};
pub use referenced_file::ReferencedFileError;
pub use server::{ServeError, serve};

use crate::store::Store;
use api::HealthState;
use auth::{AuthenticatedClient, Rights};
use connection_limit::ConnectionLimit;
use extract::BodyMemory;
use middleware::{access_log::AccessLog, origin_check::OwnOrigin};
use protection_check::Protections;
use telemetry::Telemetry;

/// The state that all requests share.
struct Gateway {
    locks: Locks,
    store: Arc<dyn Store>,
    config: Config,
    own_origin: OwnOrigin,
    /// The client of every request, if there is no authentication.
    anonymous: AuthenticatedClient,
    /// Cancelled by the shutdown signal.
    draining: CancellationToken,
    /// Cancelled after the drain notice, when the gateway stops accepting connections.
    closing: CancellationToken,
    /// One permit for each lease request in progress that may wait, even if its fence is free.
    lease_waiters: Semaphore,
    /// One permit, so that a crowd of refused tokens takes only one connection from the leases.
    token_lookups: Semaphore,
    /// One permit for each failed request for a job that is being undone.
    job_undos: Arc<Semaphore>,
    body_memory: BodyMemory,
    connections: Arc<ConnectionLimit>,
    telemetry: Telemetry,
    access_log: Arc<AccessLog>,
    health: HealthState,
    protections: Protections,
    /// Writes, releases and some reads, which go on if their clients disconnect.
    tasks: TaskTracker,
}

impl Gateway {
    fn new(locks: Locks, store: Arc<dyn Store>, config: Config, is_loopback: bool) -> Self {
        let telemetry = Telemetry::new(&locks, &*store);
        Self {
            own_origin: OwnOrigin::new(is_loopback, config.advertise.as_ref()),
            anonymous: AuthenticatedClient::anonymous(Rights::all()),
            draining: CancellationToken::new(),
            closing: CancellationToken::new(),
            lease_waiters: Semaphore::new(config.max_waiting.min(Semaphore::MAX_PERMITS)),
            token_lookups: Semaphore::new(1),
            job_undos: Arc::new(Semaphore::new(job_delivery::MAX_UNDOS)),
            body_memory: BodyMemory::new(&config),
            connections: ConnectionLimit::new(config.max_connections),
            access_log: AccessLog::new(telemetry.metrics.clone(), config.log_lines),
            telemetry,
            health: HealthState::default(),
            protections: Protections::default(),
            tasks: TaskTracker::new(),
            locks,
            store,
            config,
        }
    }

    /// Runs a read from the database, with a timeout.
    async fn read<T, E: From<DatabaseError>>(
        &self,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let timeout = self.config.read_timeout;
        let result = tokio::time::timeout(timeout, read).await;
        result.unwrap_or_else(|_| Err(DatabaseError::Unavailable(no_answer_within(timeout)).into()))
    }

    /// Returns how long each request to the lock service may take: two thirds of `lease_timeout`. A gateway
    /// that is cut off from the service has to say so while its client still waits, and can try another one.
    fn lock_request_timeout(&self) -> RequestTimeout {
        RequestTimeout::new(self.config.lease_timeout * 2 / 3)
    }

    /// Runs a request to the lock service, with a timeout.
    async fn lock_request<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let timeout = self.config.lease_timeout;
        let result = tokio::time::timeout(timeout, request).await;
        result.unwrap_or_else(|_| {
            Err(Error::LockServiceUnavailable {
                service: self.locks.service_name().into(),
                detail: no_answer_within(timeout),
            })
        })
    }
}

fn no_answer_within(timeout: Duration) -> String {
    format!("no answer within {}", humantime::format_duration(timeout))
}
