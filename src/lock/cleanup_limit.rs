//! Limits the cleanup after waiters that have gone, so that a crowd which leaves at once cannot starve
//! renewals.
//!
//! Each waiter has a key or a znode, which a background task removes. The server works in the order of arrival,
//! so a renewal would wait behind thousands of removals, and then behind the retries of those that timed out.
//! These tasks take no [turn](super::admission): there, a removal would queue behind the waiters that it blocks.

use std::sync::Arc;

use tokio::sync::Semaphore;

/// A renewal waits behind at most this many. With fewer, a crowd would take long to leave a distant server.
const PARALLEL_CLEANUPS: usize = 64;

/// Clones share the limit.
#[derive(Debug, Clone)]
pub(super) struct CleanupLimit(Arc<Semaphore>);

impl CleanupLimit {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(PARALLEL_CLEANUPS)))
    }

    /// Runs one attempt within the limit. The caller retries outside it, so that a cleanup which keeps failing
    /// does not block the others.
    pub(super) async fn run<F: Future>(&self, attempt: F) -> F::Output {
        let _permit = self.0.acquire().await.expect("the semaphore is never closed");
        attempt.await
    }
}
