//! A write of a record in the queue of group commit.

use tokio::{sync::oneshot, time::Instant};

use crate::{
    database::DatabaseError,
    name::{FenceName, RecordKey},
    store::{Change, StoreError, Write, WriteResult},
};

const BUSY: &str = "the token was being replaced, or other writers had locked the record";

/// A write that waits for its answer.
pub(super) struct QueuedWrite {
    pub(super) write: Write,
    pub(super) answer: oneshot::Sender<Result<WriteResult, StoreError>>,
    pub(super) give_up: Instant,
}

impl QueuedWrite {
    pub(super) fn bytes(&self) -> usize {
        match &self.write.change {
            Change::Put(value) => value.bytes.len(),
            Change::Delete | Change::Merge(_) => 0,
        }
    }

    /// Returns the write with its record as the obstacle, because others have locked it.
    pub(super) fn behind_lock(self) -> (Obstacle, Self) {
        let record = (self.write.fence.clone(), Some(self.write.key.clone()));
        (record, self)
    }

    pub(super) fn answer(self, result: Result<WriteResult, StoreError>) {
        // The caller may have dropped its future.
        let _ = self.answer.send(result);
    }

    /// Returns the write if there is time for a retry, or else answers it.
    pub(super) fn unless_late(self) -> Option<Self> {
        if self.give_up > Instant::now() {
            return Some(self);
        }
        self.answer(Err(DatabaseError::Conflict(BUSY.into()).into()));
        None
    }
}

/// What a write waits for: the token of a fence is being replaced, or others have locked one of its records.
pub(super) type Obstacle = (FenceName, Option<RecordKey>);
