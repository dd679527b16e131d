//! The locks whose znodes are in this process's sessions, and their expiry.
//!
//! Locks share sessions, so ZooKeeper does not delete the znode of a lock that was not renewed. A task for
//! each znode does that.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::session::Session;
use crate::{
    clock::Moment,
    lock::{Lock, Term},
    name::FenceName,
    token::LockOwner,
};

pub(super) type LockKey = (FenceName, LockOwner);

/// The znode that this process last created for each lock. Another process may have adopted or released the
/// lock since. Clones share the entries.
#[derive(Debug, Clone, Default)]
pub(super) struct HeldLocks(Arc<Mutex<HashMap<LockKey, HeldLock>>>);

/// A znode that is deleted at its deadline, even if this value is dropped. Clones share the deadline.
#[derive(Debug, Clone)]
pub(super) struct HeldLock {
    pub(super) session: Session,
    pub(super) path: String,
    key: LockKey,
    lock: Arc<Mutex<Lock>>,
    expiry: AbortHandle,
}

impl HeldLocks {
    /// Schedules the deletion of a znode at the lock's deadline. The request to create it must have been sent.
    pub(super) fn schedule_expiry(
        &self,
        key: LockKey,
        session: &Session,
        path: String,
        lock: Lock,
    ) -> HeldLock {
        let lock = Arc::new(Mutex::new(lock));
        let expiry = self
            .clone()
            .expire(key.clone(), session.clone(), path.clone(), lock.clone());
        HeldLock {
            session: session.clone(),
            path,
            key,
            lock,
            // The session's runtime, since another one may end earlier.
            expiry: session.runtime.spawn(expiry).abort_handle(),
        }
    }

    async fn expire(self, key: LockKey, session: Session, path: String, lock: Arc<Mutex<Lock>>) {
        loop {
            let remaining = lock.lock().term.deadline.remaining();
            if remaining.is_zero() {
                break;
            }
            tokio::time::sleep(remaining).await;
        }
        tracing::debug!(fence = %key.0, "znode expired: not renewed in this process before its deadline");
        session.delete_with_retries(&key.0, &path).await;
        self.remove(&key, &path);
    }

    /// Remembers a znode that has been created.
    pub(super) fn insert(&self, held: HeldLock) {
        let mut locks = self.0.lock();
        // After the deadline, the task that would remove the entry may have finished.
        if !held.deadline().has_passed() {
            locks.insert(held.key.clone(), held);
        }
    }

    /// Returns a lock, also if it has expired and its znode is being deleted.
    pub(super) fn get(&self, key: &LockKey) -> Option<HeldLock> {
        self.0.lock().get(key).cloned()
    }

    /// Forgets a znode that does not exist any more, or whose session is over.
    pub(super) fn forget(&self, held: &HeldLock) {
        held.expiry.abort();
        self.remove(&held.key, &held.path);
    }

    fn remove(&self, key: &LockKey, path: &str) {
        let mut locks = self.0.lock();
        // A later znode of the same owner has another path.
        if locks.get(key).is_some_and(|held| held.path == path) {
            locks.remove(key);
        }
    }
}

impl HeldLock {
    pub(super) fn deadline(&self) -> Moment {
        self.lock.lock().term.deadline
    }

    /// Extends the lock after ZooKeeper has confirmed a request that was sent at `sent`. Returns `None` if the
    /// lock has expired.
    pub(super) fn extend(&self, sent: Moment) -> Option<Lock> {
        let mut lock = self.lock.lock();
        if lock.term.deadline.has_passed() {
            return None;
        }
        // From now, because a renewal that was sent later may have finished first, also in another process.
        lock.term = Term::new(Moment::now(), lock.term.ttl);
        Some(Lock {
            number: lock.number,
            term: Term::new(sent, lock.term.ttl),
        })
    }
}
