//! Metrics for Prometheus.
//!
//! Each gateway has its own recorder, so several can run in one process. No label contains anything that
//! clients choose, so the number of time series is bounded.

mod definitions;
pub(super) mod jobs;
mod lease_tracker;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::http::Method;
use fencegate::{
    RefusalReason,
    internal::handler::problem::{ProblemType, types::PROBLEM_TYPES},
};
use metrics::{Counter, Histogram, Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};
use parking_lot::RwLock;

use super::Gateway;
use crate::store::BatchStats;
use definitions::*;
pub use definitions::{METRICS, Metric, MetricKind};
use lease_tracker::LeaseTracker;

/// How often samples are sorted into the buckets of histograms. Until then each takes up memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

const METRIC_METADATA: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, None);

/// The log belongs to the process, and not to one gateway.
static DROPPED_LOG_LINES: AtomicU64 = AtomicU64::new(0);

/// Counts a line that the process could not write to its log.
pub fn count_dropped_log_line() {
    DROPPED_LOG_LINES.fetch_add(1, Ordering::Relaxed);
}

/// How a connection ended that was not served.
#[derive(Debug, Clone, Copy)]
pub(super) enum UnservedConnection {
    /// Over the connection limit: the client gets a 503, except from the probes and the metrics.
    Rejected,
    /// Over the connection limit: closed at once.
    Closed,
    /// An error of the network, or in the TLS handshake.
    Failed,
}

/// The metrics of one gateway.
pub(super) struct Metrics {
    recorder: PrometheusRecorder,
    /// A cache of each route's metrics. Looking them up in the recorder would cost each request a dozen
    /// allocations.
    requests: RwLock<HashMap<String, RouteMetrics>>,
    problems: CounterFamily,
    /// Labelled with the outcome: `acquired`, `held` or `failed`.
    pub(super) acquisitions: CounterFamily,
    pub(super) wait_seconds: Histogram,
    pub(super) renewals: Counter,
    /// Labelled with `holder` or `force`.
    pub(super) releases: CounterFamily,
    pub(super) lease_losses: Counter,
    pub(super) leases: LeaseTracker,
    /// Labelled with the kind of write and its outcome.
    pub(super) writes: CounterFamily,
    refusals: CounterFamily,
    batch_writes: Histogram,
    batch_seconds: Histogram,
    connections_refused: CounterFamily,
    pub(super) log_lines_left_out: Counter,
    log_lines_dropped: Counter,
}

/// Count and duration of the requests to a route, by method and status.
type RouteMetrics = HashMap<(&'static str, Option<u16>), (Counter, Histogram)>;

/// The counters of a metric, by the values of its labels. All exist from the start, so that rates are right
/// from the first increment.
pub(super) struct CounterFamily(Vec<(Vec<&'static str>, Counter)>);

impl CounterFamily {
    fn new(
        recorder: &PrometheusRecorder,
        metric: &Metric,
        values: impl IntoIterator<Item = Vec<&'static str>>,
    ) -> Self {
        let counter = |values: Vec<&'static str>| {
            let counter = recorder.register_counter(&key(metric, &values), &METRIC_METADATA);
            (values, counter)
        };
        Self(values.into_iter().map(counter).collect())
    }

    pub(super) fn increment(&self, values: &[&'static str]) {
        let counter = self.0.iter().find(|(known, _)| known == values);
        debug_assert!(counter.is_some(), "{values:?} is not registered");
        if let Some((_, counter)) = counter {
            counter.increment(1);
        }
    }
}

impl Metrics {
    pub(super) fn new(lock_service: &'static str) -> Self {
        let mut builder = PrometheusBuilder::new();
        for metric in METRICS {
            if let MetricKind::Histogram(buckets) = metric.kind {
                let matcher = Matcher::Full(metric.name.to_owned());
                builder = builder
                    .set_buckets_for_metric(matcher, buckets)
                    .expect("the buckets are not empty");
            }
        }
        let recorder = builder.build_recorder();
        for metric in METRICS {
            let (name, help) = (metric.name.into(), metric.help.into());
            match metric.kind {
                MetricKind::Counter => recorder.describe_counter(name, None, help),
                MetricKind::Gauge => recorder.describe_gauge(name, None, help),
                MetricKind::Histogram(_) => recorder.describe_histogram(name, None, help),
            }
        }
        let counter = |metric| recorder.register_counter(&key(metric, &[]), &METRIC_METADATA);
        let histogram =
            |metric, values: &[_]| recorder.register_histogram(&key(metric, values), &METRIC_METADATA);
        let family = |metric, values: &[&'static str]| {
            CounterFamily::new(&recorder, metric, values.iter().map(|value| vec![*value]))
        };
        let problems: Vec<_> = PROBLEM_TYPES.iter().map(|problem| problem.name).collect();
        let outcomes = ["written", "replayed", "refused", "condition", "unknown", "failed"];
        let writes = [
            "put",
            "patch",
            "delete",
            "insert",
            "bulk-insert",
            "bulk-upsert",
            "call",
            "transaction",
        ]
        .into_iter();
        let writes = writes.flat_map(|kind| outcomes.map(|outcome| vec![kind, outcome]));
        Self {
            requests: RwLock::default(),
            problems: family(&PROBLEMS, &problems),
            acquisitions: family(&ACQUISITIONS, &["acquired", "held", "failed"]),
            wait_seconds: histogram(&WAIT_SECONDS, &[lock_service]),
            renewals: counter(&RENEWALS),
            releases: family(&RELEASES, &["holder", "force"]),
            lease_losses: counter(&LOSSES),
            leases: LeaseTracker::new(histogram(&HOLD_SECONDS, &[])),
            writes: CounterFamily::new(&recorder, &WRITES, writes),
            refusals: family(&REFUSALS, &RefusalReason::ALL.map(RefusalReason::as_str)),
            batch_writes: histogram(&BATCH_WRITES, &[]),
            batch_seconds: histogram(&BATCH_SECONDS, &[]),
            connections_refused: family(&CONNECTIONS_REFUSED, &["rejected", "closed", "failed"]),
            log_lines_left_out: counter(&LOG_LINES_LEFT_OUT),
            log_lines_dropped: counter(&LOG_LINES_DROPPED),
            recorder,
        }
    }

    /// Counts a request. `route` is the template of the path, `status` is `None` if the client disconnected.
    pub(super) fn request_ended(
        &self,
        route: &str,
        method: &Method,
        status: Option<u16>,
        duration: Duration,
    ) {
        let outcome = (method_label(method), status);
        let known = self
            .requests
            .read()
            .get(route)
            .and_then(|known| known.get(&outcome).cloned());
        let (count, seconds) = known.unwrap_or_else(|| self.register_requests(route, outcome));
        count.increment(1);
        seconds.record(duration);
    }

    fn register_requests(
        &self,
        route: &str,
        (method, status): (&'static str, Option<u16>),
    ) -> (Counter, Histogram) {
        let labels = [
            Label::new("route", route.to_owned()),
            Label::new("method", method),
        ];
        let key = Key::from_parts(REQUEST_SECONDS.name, labels.to_vec());
        let seconds = self.recorder.register_histogram(&key, &METRIC_METADATA);
        let text = status.map_or("gone".into(), |status| status.to_string());
        let labels = labels.into_iter().chain([Label::new("status", text)]);
        let key = Key::from_parts(REQUESTS.name, labels.collect::<Vec<_>>());
        let count = self.recorder.register_counter(&key, &METRIC_METADATA);
        let mut requests = self.requests.write();
        let known = requests.entry(route.to_owned()).or_default();
        known.entry((method, status)).or_insert((count, seconds)).clone()
    }

    pub(super) fn problem(&self, problem: &ProblemType) {
        self.problems.increment(&[problem.name]);
    }

    pub(super) fn refused(&self, reason: RefusalReason) {
        self.refusals.increment(&[reason.as_str()]);
    }

    pub(super) fn connection_not_served(&self, connection: UnservedConnection) {
        self.connections_refused.increment(&[match connection {
            UnservedConnection::Rejected => "rejected",
            UnservedConnection::Closed => "closed",
            UnservedConnection::Failed => "failed",
        }]);
    }

    /// Records each attempt to write a batch, even one that has failed.
    pub(super) fn batch_committed(&self, batch: &BatchStats) {
        self.batch_writes.record(number(batch.writes));
        self.batch_seconds.record(batch.duration);
    }

    /// Records the result of the health checks.
    pub(super) fn health(&self, is_store_up: bool, is_lock_service_up: bool) {
        self.set(&STORE_UP, &[], usize::from(is_store_up));
        self.set(&LOCK_SERVICE_UP, &[], usize::from(is_lock_service_up));
    }

    /// `server` is the kind of the server: `postgres`, `etcd` and so on.
    pub(super) fn health_checked(&self, server: &'static str, duration: Duration) {
        let key = key(&HEALTH_CHECK_SECONDS, &[server]);
        self.recorder
            .register_histogram(&key, &METRIC_METADATA)
            .record(duration);
    }

    pub(super) fn protections_checked(&self, lost: usize) {
        self.set(&LOST_PROTECTIONS, &[], lost);
    }

    fn set(&self, gauge: &Metric, values: &[&'static str], value: usize) {
        self.recorder
            .register_gauge(&key(gauge, values), &METRIC_METADATA)
            .set(number(value));
    }
}

impl Gateway {
    /// Reads the latest refusal of a protected table, because most writes do not pass through a gateway.
    pub(super) async fn update_table_refusal_metric(&self) {
        match self.read(self.locks.fences().table_refusals(1)).await {
            Ok(refusals) => {
                let seconds = refusals.first().map_or(0, |refusal| refusal.at.unix_timestamp());
                let metrics = &self.telemetry.metrics;
                metrics.set(&TABLE_REFUSAL, &[], seconds.try_into().unwrap_or(0));
            }
            Err(error) => tracing::debug!(%error, "latest refusal of a table not read"),
        }
    }

    /// Returns all metrics in the text format of Prometheus.
    pub(super) fn render_metrics(&self) -> String {
        let metrics = &self.telemetry.metrics;
        let load = self.store.load();
        let waiting = self
            .config
            .max_waiting
            .saturating_sub(self.lease_waiters.available_permits());
        metrics.set(&LEASES, &[], metrics.leases.count());
        metrics.set(&WAITING, &[], waiting);
        metrics.set(&QUEUED, &[], self.locks.admission_queue_length());
        metrics.set(&BATCH_QUEUE, &[], load.queued_writes);
        metrics.set(&STORE_CONNECTIONS, &["busy"], load.busy_connections);
        metrics.set(&STORE_CONNECTIONS, &["idle"], load.idle_connections);
        metrics.set(&BODY_BYTES, &[], self.body_memory.used());
        metrics.set(&CLIENT_CONNECTIONS, &[], self.connections.count());
        metrics.set(&LISTENERS, &[], self.telemetry.events.subscribers());
        metrics.set(&DRAINING, &[], usize::from(self.draining.is_cancelled()));
        metrics.set(&BUILD, &[env!("CARGO_PKG_VERSION")], 1);
        let dropped_lines = DROPPED_LOG_LINES.load(Ordering::Relaxed);
        metrics.log_lines_dropped.absolute(dropped_lines);
        metrics.recorder.handle().render()
    }
}

/// Keeps the memory of the metrics bounded, as long as the gateway runs.
pub(super) async fn upkeep(metrics: Arc<Metrics>) {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        metrics.recorder.handle().run_upkeep();
        metrics.leases.remove_expired();
    }
}

fn key(metric: &Metric, values: &[&'static str]) -> Key {
    let labels = metric.labels.iter().zip(values);
    let labels: Vec<_> = labels
        .map(|(name, value)| Label::from_static_parts(name, value))
        .collect();
    Key::from_parts(metric.name, labels)
}

/// Converts a count for a gauge. The result is exact up to 2^53.
fn number(count: usize) -> f64 {
    count as f64
}

/// Clients can invent methods, so unknown ones share a label.
fn method_label(method: &Method) -> &'static str {
    const KNOWN_METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
    KNOWN_METHODS
        .into_iter()
        .find(|known| method == known)
        .unwrap_or("other")
}
