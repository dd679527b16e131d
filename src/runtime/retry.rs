//! Retries with exponential backoff for requests that fail, and hedging for requests that are slow.

use std::{pin::pin, time::Duration};

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use futures::{
    StreamExt,
    future::{Either, select},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, sleep};

/// Exponential backoff with jitter. The pauses double up to a maximum. Half of each pause is random, so that
/// clients which have collided do not collide again at once.
#[derive(Debug)]
pub struct Backoff(ExponentialBackoff);

impl Backoff {
    /// Creates a backoff whose pauses grow from `first` to `longest`.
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

/// Sends a hedged request: starts further attempts, at least `delay` apart, until there is a result. Earlier
/// attempts keep running, so a silent server costs only the delay, and a slow server can still respond.
///
/// Returns the first result, but ignores a transient error while another attempt is running.
pub async fn hedge<T, E, F: Future<Output = Result<T, E>>>(
    delay: Duration,
    mut attempt: impl FnMut() -> F,
    is_transient: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let started = Instant::now();
    let mut running = FuturesUnordered::new();
    loop {
        running.push(attempt());
        // The delays grow, because the servers may be slow from overload. Each begins after the attempt's
        // first poll, which can take long on a busy machine.
        let mut pause = pin!(async { sleep(delay.max(started.elapsed() / 3)).await });
        while let Either::Left((Some(result), _)) = select(running.next(), &mut pause).await {
            if running.is_empty() || !result.as_ref().is_err_and(&is_transient) {
                return result;
            }
        }
    }
}

/// Returns a random duration between zero and `time`.
pub(crate) fn random_part(time: Duration) -> Duration {
    let random = getrandom::u32().unwrap_or(u32::MAX);
    time.mul_f64(f64::from(random) / f64::from(u32::MAX))
}
