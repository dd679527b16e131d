//! How large a batch of rows may be, and when the next writes wait for it.

use std::{collections::HashMap, time::Duration};

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The most writes in a batch, and in the first batch of a statement, whose speed is not known yet.
const MAX_BATCH_WRITES: usize = 64;
const FIRST_BATCH_WRITES: usize = 8;

/// How long a batch should take at most. Slow writes would otherwise time out together, although many of them
/// would succeed one by one. A `statement_timeout` would cost each batch a round trip.
const TARGET_DURATION: Duration = Duration::from_millis(250);

/// For how long the duration of a batch limits the next ones.
const SIZE_LIMIT_TTL: Duration = Duration::from_secs(5);

/// From this size on, a batch is a [`LargeBatch`]. A few clients never fill one.
const LARGE_BATCH_WRITES: usize = 10;

/// For how long a large batch holds other writes back. Its server may be far away, or silent.
const MAX_HOLD: Duration = Duration::from_millis(10);

/// A running batch behind which the next writes of its table gather.
///
/// A large batch empties the queue, so the other connections become free. If the next writes took those, each
/// would run alone, and cost Postgres four times as much.
#[derive(Clone)]
pub(super) struct LargeBatch {
    writes: usize,
    holds_until: Instant,
    has_ended: CancellationToken,
}

impl LargeBatch {
    /// Waits until the batch holds no write back any more. It holds none back if enough writes are queued for
    /// another batch of its size, so that many clients still use several connections.
    pub(super) async fn wait(self, queued_writes: usize) {
        if queued_writes < self.writes {
            let _ = timeout_at(self.holds_until, self.has_ended.cancelled()).await;
        }
    }
}

#[derive(Default)]
pub(super) struct Pacing {
    /// The most writes in the next batch, and until when that holds, by statement.
    size_limits: HashMap<String, (usize, Instant)>,
    /// The latest one, by table. It may have ended.
    large_batches: HashMap<String, LargeBatch>,
}

impl Pacing {
    pub(super) fn max_writes(&self, sql: &str) -> usize {
        let limit = self
            .size_limits
            .get(sql)
            .filter(|(_, until)| *until > Instant::now());
        limit.map_or(FIRST_BATCH_WRITES, |(writes, _)| *writes)
    }

    /// Limits the next batches of a statement by the duration of this one.
    pub(super) fn record(&mut self, sql: &str, writes: usize, duration: Duration) {
        let now = Instant::now();
        let fitting = (writes as f64 * TARGET_DURATION.div_duration_f64(duration)) as usize;
        let limit = (fitting.clamp(1, MAX_BATCH_WRITES), now + SIZE_LIMIT_TTL);
        self.size_limits.retain(|_, (_, until)| *until > now);
        self.size_limits.insert(sql.to_owned(), limit);
    }

    /// Notes that a batch runs, until the result is dropped.
    pub(super) fn begin_batch(&mut self, table: &str, writes: usize) -> Option<DropGuard> {
        if writes < LARGE_BATCH_WRITES {
            return None;
        }
        let has_ended = CancellationToken::new();
        let batch = LargeBatch {
            writes,
            holds_until: Instant::now() + MAX_HOLD,
            has_ended: has_ended.clone(),
        };
        self.large_batches.insert(table.to_owned(), batch);
        Some(has_ended.drop_guard())
    }

    /// Returns the batch that holds writes of this table back.
    pub(super) fn large_batch(&self, table: &str) -> Option<LargeBatch> {
        let batch = self.large_batches.get(table)?;
        (!batch.has_ended.is_cancelled() && Instant::now() < batch.holds_until).then(|| batch.clone())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn writes_gather_behind_a_large_batch_until_it_ends() {
        let mut pacing = Pacing::default();
        let running = pacing.begin_batch("item", LARGE_BATCH_WRITES);
        assert!(pacing.large_batch("other").is_none());
        let mut wait = Box::pin(pacing.large_batch("item").unwrap().wait(1));
        assert!((&mut wait).now_or_never().is_none());
        drop(running);
        assert!(wait.now_or_never().is_some());
        assert!(pacing.large_batch("item").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_batch_holds_writes_back_only_briefly() {
        let mut pacing = Pacing::default();
        let _running = pacing.begin_batch("item", LARGE_BATCH_WRITES);
        let began = Instant::now();
        pacing.large_batch("item").unwrap().wait(1).await;
        assert_eq!(began.elapsed(), MAX_HOLD);
        assert!(pacing.large_batch("item").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn no_write_waits_for_a_small_batch_or_beside_enough_others() {
        let mut pacing = Pacing::default();
        let _small = pacing.begin_batch("item", LARGE_BATCH_WRITES - 1);
        assert!(pacing.large_batch("item").is_none());
        let _large = pacing.begin_batch("item", LARGE_BATCH_WRITES);
        let wait = |queued| pacing.large_batch("item").unwrap().wait(queued).now_or_never();
        assert!(wait(LARGE_BATCH_WRITES - 1).is_none());
        assert!(wait(LARGE_BATCH_WRITES).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_batch_shrinks_the_next_ones_for_some_seconds() {
        let mut pacing = Pacing::default();
        for (millis, expected) in [(0, 64), (10, 64), (500, 4), (9000, 1)] {
            pacing.record("delete", 8, Duration::from_millis(millis));
            assert_eq!(pacing.max_writes("delete"), expected);
        }
        assert_eq!(pacing.max_writes("update"), FIRST_BATCH_WRITES);
        tokio::time::advance(SIZE_LIMIT_TTL).await;
        assert_eq!(pacing.max_writes("delete"), FIRST_BATCH_WRITES);
    }
}
