//! Retries with exponential backoff.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// Pauses that double from the first to the longest. Half of each is random, so that clients which have
/// collided do not collide again at once.
#[derive(Debug)]
pub struct Backoff(ExponentialBackoff);

impl Backoff {
    /// Begins with the first pause.
    pub fn new(first: Duration, longest: Duration) -> Self {
        let pauses = ExponentialBuilder::new()
            .with_min_delay(first / 2)
            .with_max_delay(longest / 2);
        Self(pauses.without_max_times().with_jitter().build())
    }

    /// Returns the next pause, for a loop that polls, or that has work to do between its attempts.
    pub fn next_pause(&mut self) -> Duration {
        self.0.next().expect("the number of pauses has no limit")
    }

    /// Calls `attempt` until it succeeds. `pause_after` gets each error and the next pause. It returns how
    /// long to wait, or `None` to give up with that error.
    pub(crate) async fn retry<T, E, F: Future<Output = Result<T, E>>>(
        mut self,
        attempt: impl Fn() -> F,
        mut pause_after: impl FnMut(&E, Duration) -> Option<Duration>,
    ) -> Result<T, E> {
        loop {
            let pause = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => pause_after(&error, self.next_pause()).ok_or(error)?,
            };
            tokio::time::sleep(pause).await;
        }
    }
}

/// Returns a random part of a duration.
pub(crate) fn random_part(time: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX);
    time.mul_f64(f64::from(random) / f64::from(u32::MAX))
}
