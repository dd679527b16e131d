//! Names, kinds, labels and meanings of all metrics. A test holds the table in `docs/reference/metrics.md` to
//! this one.

/// The definition of a metric.
pub struct Metric {
    pub name: &'static str,
    pub kind: MetricKind,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

#[derive(Clone, Copy)]
pub enum MetricKind {
    Counter,
    Gauge,
    /// A histogram, with the upper bounds of its buckets.
    Histogram(&'static [f64]),
}

use MetricKind::{Counter, Gauge, Histogram};

/// Buckets for requests, batches and health checks, in seconds.
const SECONDS_BUCKETS: &[f64] = &[
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
/// Buckets for leases, in seconds.
const LEASE_SECONDS: &[f64] = &[
    0.01, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0, 3600.0, 14400.0, 86400.0,
];
/// Buckets for the number of writes in a batch.
const BATCH_LENGTHS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0];

macro_rules! metrics {
    ($($constant:ident, $kind:expr, $name:literal, [$($label:literal),*], $help:literal;)*) => {
        $(pub const $constant: Metric = Metric {
            name: concat!("fencegate_", $name),
            kind: $kind,
            labels: &[$($label),*],
            help: $help,
        };)*
        /// All metrics.
        pub const METRICS: &[Metric] = &[$($constant),*];
    };
}

metrics! {
    REQUESTS, Counter, "http_requests_total", ["route", "method", "status"],
        "Requests. `route` is the template of the path. `status` is `gone` if the client disconnected before the response.";
    REQUEST_SECONDS, Histogram(SECONDS_BUCKETS), "http_request_seconds", ["route", "method"],
        "Duration of requests. That of lease requests includes their wait, that of `/v1/events` ends with the first byte.";
    PROBLEMS, Counter, "problems_total", ["type"],
        "Error responses, by problem type without `urn:fencegate:problem:`.";
    ACQUISITIONS, Counter, "acquisitions_total", ["outcome"],
        "Lease requests: `acquired`; `held`, if the lock was still held after the wait or a job was skipped; `failed`.";
    WAIT_SECONDS, Histogram(LEASE_SECONDS), "lease_wait_seconds", ["lock_service"],
        "Time from a lease request to its lease.";
    HOLD_SECONDS, Histogram(LEASE_SECONDS), "lease_hold_seconds", [],
        "Time from acquisition to release, of leases that were acquired and released through this gateway.";
    RENEWALS, Counter, "renewals_total", [],
        "Renewed leases.";
    RELEASES, Counter, "releases_total", ["by"],
        "Released leases, by their `holder` or by `force`.";
    LOSSES, Counter, "lease_losses_total", [],
        "Renewals that failed because the lease was over.";
    LEASES, Gauge, "leases", [],
        "Leases that were acquired or renewed through this gateway and have not ended since, as far as it knows. With several gateways, this overcounts: query the view `fencegate.fences` instead.";
    WAITING, Gauge, "lease_requests_waiting", [],
        "Lease requests that are waiting.";
    QUEUED, Gauge, "acquisitions_queued", [],
        "Lease requests that wait for their turn to send requests to the lock service and the database. Those that wait for a holder are not counted.";
    JOB_LAST_SUCCESS, Gauge, "job_last_success_timestamp_seconds", ["fence"],
        "When a run of the job last succeeded, in seconds since 1970, or 0 if the history has no success. Only for the fences in `--monitor-job`.";
    WRITES, Counter, "writes_total", ["kind", "outcome"],
        "Writes of records and rows. `kind`: `put`, `patch`, `delete`, `insert`, `bulk-insert`, `bulk-upsert`, `call`, `transaction`. `outcome`: `written`; `replayed`, for a repeated Idempotency-Key; `refused`, for a stale token; `condition`, if the record or row had another version; `unknown`; `failed`.";
    REFUSALS, Counter, "refusals_total", ["reason"],
        "Refused tokens, also of checks and of fenced reads.";
    TABLE_REFUSAL, Gauge, "table_refusal_timestamp_seconds", [],
        "When a protected table last refused a write of any client, in seconds since 1970, or 0 if none has.";
    LOST_PROTECTIONS, Gauge, "lost_protections", [],
        "Tables that have lost their protection, at the last check. A gateway checks once a minute.";
    BATCH_WRITES, Histogram(BATCH_LENGTHS), "batch_writes", [],
        "Writes in a batch (Postgres).";
    BATCH_SECONDS, Histogram(SECONDS_BUCKETS), "batch_commit_seconds", [],
        "Duration of a batch of records or rows, including its commit (Postgres).";
    BATCH_QUEUE, Gauge, "batch_queue_writes", [],
        "Writes that are waiting for a batch (Postgres).";
    STORE_CONNECTIONS, Gauge, "store_connections", ["state"],
        "Connections to the database: `busy` and `idle`.";
    STORE_UP, Gauge, "store_up", [],
        "1 if the last health check of the database succeeded, else 0.";
    LOCK_SERVICE_UP, Gauge, "lock_service_up", [],
        "1 if the last health check of the lock service succeeded, else 0.";
    HEALTH_CHECK_SECONDS, Histogram(SECONDS_BUCKETS), "health_check_seconds", ["server"],
        "Duration of health checks of the database and of the lock service, failed ones included. `server` is `postgres`, `etcd` and so on.";
    BODY_BYTES, Gauge, "body_bytes", [],
        "Memory for the bodies of requests and responses in progress, of the `max_bodies` that are allowed.";
    CLIENT_CONNECTIONS, Gauge, "client_connections", [],
        "Connections of clients.";
    CONNECTIONS_REFUSED, Counter, "connections_refused_total", ["how"],
        "Connections that were not served. Over the connection limit: `rejected`, with a 503, or `closed`. `failed`: the TLS handshake failed, or no file descriptor was left.";
    LISTENERS, Gauge, "event_listeners", [],
        "Clients that listen to `/v1/events`.";
    DRAINING, Gauge, "draining", [],
        "1 after the gateway received the shutdown signal, else 0.";
    LOG_LINES_LEFT_OUT, Counter, "log_lines_left_out_total", [],
        "Successful requests that the access log left out.";
    LOG_LINES_DROPPED, Counter, "log_lines_dropped_total", [],
        "Log lines that `serve` dropped, because its standard error was not read.";
    BUILD, Gauge, "build_info", ["version"],
        "Always 1, with the version of the program.";
}
