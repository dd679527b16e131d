//! How long a request to a lock service may take. The caller sets that for its whole task.

use std::time::Duration;

/// The request timeout of callers that have set none.
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

tokio::task_local! {
    static REQUEST_TIMEOUT: Duration;
}

/// Runs a call in which each request to a lock service may take this long.
pub(crate) fn with_request_timeout<F: Future>(limit: Duration, call: F) -> impl Future<Output = F::Output> {
    REQUEST_TIMEOUT.scope(limit, call)
}

/// Returns the timeout that the caller has set, if any.
pub(super) fn caller_timeout() -> Option<Duration> {
    REQUEST_TIMEOUT.try_with(|limit| *limit).ok()
}

/// Returns how long a request of the present caller may take.
pub(crate) fn request_timeout() -> Duration {
    caller_timeout().unwrap_or(DEFAULT_REQUEST_TIMEOUT)
}
