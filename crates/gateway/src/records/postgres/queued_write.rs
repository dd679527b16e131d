//! A write of a record in the queue of group commit.

use fencegate::{DatabaseError, FenceName, RecordKey};
use tokio::{sync::oneshot, time::Instant};

use crate::model::{Change, StoreError, Write, WriteResult};

const BUSY: &str = "the token was being replaced, or other writers had locked the record";

/// A queued write, with the channel for its result.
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

    /// Pairs the write with its record as the [`Blocker`], for a record that another transaction has locked.
    pub(super) fn blocked_by_record(self) -> (Blocker, Self) {
        let record = (self.write.fence.clone(), Some(self.write.key.clone()));
        (record, self)
    }

    pub(super) fn answer(self, result: Result<WriteResult, StoreError>) {
        // The caller may have dropped its future.
        let _ = self.answer.send(result);
    }

    /// Sends the caller an error if the write has timed out behind other batches. Otherwise returns the
    /// write.
    pub(super) fn fail_if_queued_too_long(self) -> Option<Self> {
        self.fail_if_timed_out(|| DatabaseError::Overloaded)
    }

    /// Sends the caller an error if the write has timed out behind its [`Blocker`]. Otherwise returns the
    /// write.
    pub(super) fn fail_if_blocked_too_long(self) -> Option<Self> {
        self.fail_if_timed_out(|| DatabaseError::Conflict(BUSY.into()))
    }

    fn fail_if_timed_out(self, error: fn() -> DatabaseError) -> Option<Self> {
        if self.give_up > Instant::now() {
            return Some(self);
        }
        self.answer(Err(error().into()));
        None
    }
}

/// What blocks a write. Without a key, the fence's token is being replaced. With a key, another transaction
/// has locked that record.
pub(super) type Blocker = (FenceName, Option<RecordKey>);
