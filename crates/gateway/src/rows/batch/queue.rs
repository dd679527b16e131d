//! The writes that wait for a connection, by the statement that they can share.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{model::StoreError, rows::returned_row::ReturnedRow};

/// The limits of a batch. Large values would delay the small writes of other tenants.
const MAX_BATCH_WRITES: usize = 64;
pub(super) const MAX_BATCH_BYTES: usize = 256 * 1024;

/// For how long a table gets no batch after one has failed. A failed batch is wasted work, so a stream of
/// conflicts would otherwise cost more than without batches.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(200);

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
    /// Waits until the batch holds no write back any more.
    pub(super) async fn wait(self) {
        let _ = timeout_at(self.holds_until, self.has_ended.cancelled()).await;
    }
}

/// What a batch has done with one write.
pub(super) enum BatchOutcome {
    Written {
        row: ReturnedRow,
        existed: bool,
    },
    /// Nothing was written, and the write has to run alone.
    NotWritten,
    /// The commit may have happened.
    Unknown(StoreError),
}

pub(super) struct QueuedRow {
    id: u64,
    pub(super) values: Vec<Option<String>>,
    pub(super) deadline: Instant,
    pub(super) outcome: oneshot::Sender<BatchOutcome>,
}

/// Returns the size of a write's values.
pub(super) fn bytes(values: &[Option<String>]) -> usize {
    values.iter().flatten().map(String::len).sum()
}

#[derive(Default)]
pub(super) struct RowQueue {
    /// No queue is empty.
    by_statement: HashMap<String, VecDeque<QueuedRow>>,
    next_id: u64,
    /// When a batch last failed, by table.
    failed_at: HashMap<String, Instant>,
    /// The latest one, by table. It may have ended.
    large_batches: HashMap<String, LargeBatch>,
}

impl RowQueue {
    /// Adds a write. Returns its id, and the receiver of its outcome in case a batch takes it along.
    pub(super) fn push(
        &mut self,
        sql: &str,
        values: Vec<Option<String>>,
        deadline: Instant,
    ) -> (u64, oneshot::Receiver<BatchOutcome>) {
        let (outcome, receiver) = oneshot::channel();
        self.next_id += 1;
        let id = self.next_id;
        let row = QueuedRow {
            id,
            values,
            deadline,
            outcome,
        };
        self.by_statement
            .entry(sql.to_owned())
            .or_default()
            .push_back(row);
        (id, receiver)
    }

    /// Removes a write. Returns `None` if a batch has taken it.
    pub(super) fn remove(&mut self, sql: &str, id: u64) -> Option<QueuedRow> {
        let queue = self.by_statement.get_mut(sql)?;
        let row = queue.remove(queue.binary_search_by_key(&id, |row| row.id).ok()?);
        if queue.is_empty() {
            self.by_statement.remove(sql);
        }
        row
    }

    /// Removes a write, and the oldest others that fit into its batch. Returns none if a batch has taken it.
    pub(super) fn take_batch(&mut self, table: &str, sql: &str, id: u64) -> Vec<QueuedRow> {
        let mut batch = Vec::from_iter(self.remove(sql, id));
        let is_paused = self.is_paused(table);
        let (Some(first), Some(queue), false) = (batch.first(), self.by_statement.get_mut(sql), is_paused)
        else {
            return batch;
        };
        let mut size = bytes(&first.values);
        while batch.len() < MAX_BATCH_WRITES
            && let Some(row) = queue.pop_front_if(|row| size + bytes(&row.values) <= MAX_BATCH_BYTES)
        {
            size += bytes(&row.values);
            batch.push(row);
        }
        if queue.is_empty() {
            self.by_statement.remove(sql);
        }
        batch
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
    pub(super) fn large_batch(&self, table: &str) -> Option<&LargeBatch> {
        let batch = self.large_batches.get(table)?;
        (!batch.has_ended.is_cancelled() && Instant::now() < batch.holds_until).then_some(batch)
    }

    /// Returns the batch for which a queued write has to wait. There is none if enough writes have gathered
    /// for another batch of that size, so that many clients still use several connections.
    pub(super) fn batch_ahead(&self, table: &str, sql: &str) -> Option<LargeBatch> {
        let queued = self.by_statement.get(sql).map_or(0, VecDeque::len);
        let batch = self.large_batch(table)?;
        (queued < batch.writes).then(|| batch.clone())
    }

    pub(super) fn is_paused(&self, table: &str) -> bool {
        self.failed_at
            .get(table)
            .is_some_and(|time| time.elapsed() < PAUSE_AFTER_FAILURE)
    }

    pub(super) fn pause(&mut self, table: &str) {
        self.failed_at.insert(table.to_owned(), Instant::now());
    }

    pub(super) fn len(&self) -> usize {
        self.by_statement.values().map(VecDeque::len).sum()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn push(queue: &mut RowQueue, writes: usize) {
        for _ in 0..writes {
            queue.push("update", Vec::new(), Instant::now());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_gather_behind_a_large_batch_until_it_ends() {
        let mut queue = RowQueue::default();
        let running = queue.begin_batch("item", LARGE_BATCH_WRITES);
        push(&mut queue, 1);
        assert!(queue.batch_ahead("other", "update").is_none());
        let mut wait = Box::pin(queue.batch_ahead("item", "update").unwrap().wait());
        assert!((&mut wait).now_or_never().is_none());
        drop(running);
        assert!(wait.now_or_never().is_some());
        assert!(queue.large_batch("item").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_batch_holds_writes_back_only_briefly() {
        let mut queue = RowQueue::default();
        let _running = queue.begin_batch("item", LARGE_BATCH_WRITES);
        let began = Instant::now();
        queue.batch_ahead("item", "update").unwrap().wait().await;
        assert_eq!(began.elapsed(), MAX_HOLD);
        assert!(queue.large_batch("item").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn no_write_waits_for_a_small_batch_or_beside_enough_others() {
        let mut queue = RowQueue::default();
        let _small = queue.begin_batch("item", LARGE_BATCH_WRITES - 1);
        assert!(queue.large_batch("item").is_none());
        let _large = queue.begin_batch("item", LARGE_BATCH_WRITES);
        push(&mut queue, LARGE_BATCH_WRITES - 1);
        assert!(queue.batch_ahead("item", "update").is_some());
        push(&mut queue, 1);
        assert!(queue.batch_ahead("item", "update").is_none());
    }
}
