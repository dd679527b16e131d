//! The writes that wait for a connection, by the statement that they can share.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};

use crate::store::{StoreError, postgres::rows::returned_row::ReturnedRow};

/// The limits of a batch. Large values would delay the small writes of other tenants.
const MAX_BATCH_WRITES: usize = 64;
pub(super) const MAX_BATCH_BYTES: usize = 256 * 1024;

/// For how long a table gets no batch after one has failed. A failed batch is wasted work, so a stream of
/// conflicts would otherwise cost more than without batches.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(200);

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
