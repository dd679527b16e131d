//! Waits for a condition, because a fixed sleep is too short on a busy machine and too long on an idle one.

use std::panic::Location;
use std::time::{Duration, Instant};

/// Enough for any step on a healthy but busy machine.
pub const CONDITION_TIMEOUT: Duration = Duration::from_secs(30);

/// Shorter in tests that have to fail: see `tests/core/defects/mod.rs`.
const CONDITION_TIMEOUT_WITH_DEFECT: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls the condition until it holds. After the limit the test fails, and the message names the caller's line.
#[track_caller]
pub fn eventually<C>(limit: Duration, mut condition: C) -> impl Future<Output = ()>
where
    C: AsyncFnMut() -> bool,
{
    let caller = Location::caller();
    let limit = match std::env::var_os("FENCEGATE_TEST_DEFECT") {
        Some(_) => limit.min(CONDITION_TIMEOUT_WITH_DEFECT),
        None => limit,
    };
    async move {
        let end = Instant::now() + limit;
        loop {
            let left = end.saturating_duration_since(Instant::now()).max(POLL_INTERVAL);
            // A condition that hangs is one that does not hold.
            if let Ok(true) = tokio::time::timeout(left, condition()).await {
                return;
            }
            assert!(
                Instant::now() < end,
                "the condition at {caller} did not hold within {limit:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Awaits a future that would take an hour on broken code. The test fails after [`CONDITION_TIMEOUT`].
#[track_caller]
pub fn in_time<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let caller = Location::caller();
    async move {
        let output = tokio::time::timeout(CONDITION_TIMEOUT, future).await;
        output.unwrap_or_else(|_| panic!("the call at {caller} did not end within {CONDITION_TIMEOUT:?}"))
    }
}
