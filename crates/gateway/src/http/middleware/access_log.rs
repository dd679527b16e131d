//! Access log: one line for each request.
//!
//! A line has the route's template instead of the path, and no headers or bodies. So it never contains a
//! credential, a token or a value.
//!
//! Errors are always logged, but successful requests are sampled. Beyond
//! [`Config::log_lines`](crate::http::Config) a second, one in [`SAMPLE_INTERVAL`] is logged, together
//! with the number of skipped lines. Each API key in use still gets a line every [`KEY_INTERVAL`], or an
//! operator could take a rare client's key for an unused one.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    extract::{MatchedPath, Request},
    http::{HeaderMap, HeaderName, Method},
};
use fencegate::{FenceName, internal::handler::problem::ApiError};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::http::{
    api::is_probe,
    auth::{ApiKeyId, Principal},
    extract::path,
    metrics::Metrics,
};

pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const MAX_REQUEST_ID_LENGTH: usize = 128;
const SAMPLE_INTERVAL: u64 = 100;
const KEY_INTERVAL: Duration = Duration::from_secs(60);

/// The fences in a request's body, separated by commas. A handler adds them to its response as an extension.
#[derive(Clone)]
pub(in crate::http) struct BodyFences(String);

impl BodyFences {
    pub(in crate::http) fn new<'a>(fences: impl Iterator<Item = &'a FenceName>) -> Self {
        Self(Vec::from_iter(fences.map(FenceName::as_str)).join(","))
    }
}

/// Logs and counts the requests of a gateway.
pub(in crate::http) struct AccessLog {
    metrics: Arc<Metrics>,
    sampler: LogSampler,
    /// When each API key was last exempted from sampling.
    keys_logged_at: Mutex<HashMap<ApiKeyId, Instant>>,
}

impl AccessLog {
    /// `max_lines`: how many successful requests a second are logged before sampling begins.
    pub(in crate::http) fn new(metrics: Arc<Metrics>, max_lines: u32) -> Arc<Self> {
        Arc::new(Self {
            metrics,
            sampler: LogSampler::new(max_lines, SAMPLE_INTERVAL),
            keys_logged_at: Mutex::default(),
        })
    }

    /// Returns `true` for the first request with this key in each [`KEY_INTERVAL`].
    fn is_key_due(&self, id: ApiKeyId) -> bool {
        let mut logged_at = self.keys_logged_at.lock();
        let is_due = logged_at.get(&id).is_none_or(|at| at.elapsed() >= KEY_INTERVAL);
        if is_due {
            logged_at.insert(id, Instant::now());
        }
        is_due
    }

    pub(super) fn begin(self: &Arc<Self>, request: &Request, trace_id: Option<String>) -> AccessLogEntry {
        let fence = path::fence(request.uri().path()).and_then(Result::ok);
        AccessLogEntry {
            log: self.clone(),
            started: Instant::now(),
            method: request.method().clone(),
            route: request.extensions().get::<MatchedPath>().cloned(),
            request_id: request_id(request.headers()),
            trace_id,
            fence,
            body_fences: None,
            client: None,
            has_ended: false,
        }
    }
}

/// Returns the client's request id if it is valid, or a new one.
fn request_id(headers: &HeaderMap) -> String {
    let id = headers.get(REQUEST_ID).and_then(|value| value.to_str().ok());
    let is_valid = |id: &&str| {
        (1..=MAX_REQUEST_ID_LENGTH).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic())
    };
    id.filter(is_valid)
        .map_or_else(|| Uuid::new_v4().to_string(), str::to_owned)
}

/// The entry of a request in progress. If it is dropped before its end, the client has disconnected.
pub(super) struct AccessLogEntry {
    log: Arc<AccessLog>,
    started: Instant,
    pub(super) method: Method,
    route: Option<MatchedPath>,
    pub(super) request_id: String,
    trace_id: Option<String>,
    fence: Option<FenceName>,
    pub(super) body_fences: Option<BodyFences>,
    /// Set after the request was authenticated.
    pub(super) client: Option<Principal>,
    has_ended: bool,
}

impl AccessLogEntry {
    /// The template of the path.
    pub(super) fn route(&self) -> &str {
        self.route.as_ref().map_or("unknown", MatchedPath::as_str)
    }

    /// The fence in the path.
    pub(super) fn fence(&self) -> Option<&str> {
        self.fence.as_ref().map(FenceName::as_str)
    }

    pub(super) fn end(mut self, status: u16, error: Option<&ApiError>) {
        self.log(Some(status), error);
    }

    /// `status` is `None` if the client disconnected.
    fn log(&mut self, status: Option<u16>, error: Option<&ApiError>) {
        self.has_ended = true;
        let duration = self.started.elapsed();
        let metrics = &self.log.metrics;
        metrics.request_ended(self.route(), &self.method, status, duration);
        if let Some(error) = error {
            metrics.problem(error.problem());
        }
        let is_probe = is_probe(self.route());
        let mut left_out = None;
        let key_id = self.client.as_ref().and_then(Principal::key_id);
        let is_sampled = status.is_some_and(|status| status < 400) && !is_probe;
        if is_sampled && !key_id.is_some_and(|id| self.log.is_key_due(id)) {
            match self.log.sampler.next() {
                Some(lines) => left_out = Some(lines).filter(|lines| *lines > 0),
                None => return metrics.log_lines_left_out.increment(1),
            }
        }
        let body_fences = self.body_fences.as_ref().map(|fences| fences.0.as_str());
        macro_rules! log {
            ($level:ident, $message:literal) => {
                tracing::$level!(
                    method = %self.method,
                    route = self.route(),
                    status,
                    duration_ms = milliseconds(duration),
                    request_id = self.request_id,
                    trace_id = self.trace_id,
                    fence = self.fence().or(body_fences),
                    client = self.client.as_ref().map(Principal::name),
                    key_id = key_id.map(tracing::field::display),
                    problem = error.map(|error| error.problem().name),
                    presented = error.and_then(ApiError::presented),
                    current = error.and_then(ApiError::current),
                    error = error.and_then(ApiError::log_cause),
                    left_out,
                    $message
                )
            };
        }
        match status {
            None => log!(info, "request: the client disconnected"),
            Some(500) => log!(error, "request"),
            Some(501..) => log!(warn, "request"),
            Some(200) if is_probe => log!(debug, "request"),
            Some(_) => log!(info, "request"),
        }
    }
}

impl Drop for AccessLogEntry {
    fn drop(&mut self) {
        if !self.has_ended {
            self.log(None, None);
        }
    }
}

/// Rounds to microseconds.
fn milliseconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

/// Decides which of many similar events are logged.
pub(in crate::http) struct LogSampler {
    /// Lines a second before sampling begins.
    max_lines: u64,
    /// Beyond `max_lines`, one event in this many is logged.
    sample_interval: u64,
    counts: Mutex<EventCounts>,
}

struct EventCounts {
    /// The end of the current second.
    period_end: Instant,
    /// The number of events in the current second.
    in_period: u64,
    /// Events that were not logged since the last line.
    left_out: u64,
}

impl LogSampler {
    pub(in crate::http) fn new(max_lines: u32, sample_interval: u64) -> Self {
        Self {
            max_lines: max_lines.into(),
            sample_interval,
            counts: Mutex::new(EventCounts {
                period_end: Instant::now(),
                in_period: 0,
                left_out: 0,
            }),
        }
    }

    /// Counts an event. If it should be logged, returns how many events were skipped since the last line.
    /// Otherwise returns `None`.
    pub(in crate::http) fn next(&self) -> Option<u64> {
        let now = Instant::now();
        let mut counts = self.counts.lock();
        if now >= counts.period_end {
            counts.period_end = now + Duration::from_secs(1);
            counts.in_period = 0;
        }
        counts.in_period += 1;
        let excess = counts.in_period.saturating_sub(self.max_lines);
        if excess == 0 || excess.is_multiple_of(self.sample_interval) {
            return Some(std::mem::take(&mut counts.left_out));
        }
        counts.left_out += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        thread,
    };

    use super::*;

    #[test]
    fn requests_that_are_not_logged_are_counted() {
        let (started, sampler) = (Instant::now(), LogSampler::new(10, 100));
        let (mut lines, mut reported) = (0, 0);
        for _ in 0..1011 {
            if let Some(left_out) = sampler.next() {
                lines += 1;
                reported += left_out;
            }
        }
        let seconds = 1 + started.elapsed().as_secs();
        assert_eq!(lines + reported + sampler.counts.lock().left_out, 1011);
        assert!(
            (20..=20 * seconds + 10).contains(&lines),
            "{lines} lines in {seconds} s"
        );
    }

    #[test]
    fn threads_that_begin_a_second_together_log_one_line() {
        let samplers: Vec<_> = (0..2_000).map(|_| LogSampler::new(1, u64::MAX)).collect();
        let (started, arrivals) = (Instant::now(), AtomicUsize::new(0));
        let log_in_step = || {
            let lines = samplers.iter().filter_map(|sampler| {
                // A `Barrier` wakes its threads too far apart.
                let both = (arrivals.fetch_add(1, Ordering::Relaxed) / 2 + 1) * 2;
                while arrivals.load(Ordering::Relaxed) < both {
                    thread::yield_now();
                }
                sampler.next()
            });
            lines.count()
        };
        let lines = thread::scope(|scope| {
            let other = scope.spawn(log_in_step);
            log_in_step() + other.join().unwrap()
        });
        let most = samplers.len() + started.elapsed().as_secs() as usize;
        assert!((samplers.len()..=most).contains(&lines), "{lines} lines");
    }
}
