//! The locks whose znodes are in this process's sessions, and their expiry.
//!
//! Locks share sessions, so ZooKeeper does not delete the znode of a lock that was not renewed. A task for
//! each znode does that.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use uuid::Uuid;
use zookeeper_client::Error as ZkError;

use super::{
    overlapping_reads::{self, Confirmation, OverlappingReads},
    session::Session,
};
use crate::{
    lock::{Lock, RequestTimeout, Term, slow_servers::in_time},
    runtime::{background_release, clock::Moment},
    types::{name::FenceName, token::LockOwner},
};

/// When the expiry task first checks that its znode still exists. The pauses double. If another process has
/// adopted or released the lock, the task would otherwise keep the session open for a whole TTL.
const FIRST_CHECK_PAUSE: Duration = Duration::from_secs(5);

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
    /// The last request that got the lock in this znode; `None` if a renewal has adopted it.
    pub(super) request: Option<Uuid>,
    key: LockKey,
    lock: Arc<Mutex<Lock>>,
    reads: Arc<OverlappingReads>,
    expiry: AbortHandle,
}

/// Which kind of read may confirm that a lock is still held.
#[derive(Debug, Clone, Copy)]
pub(super) enum Proof {
    /// Only a read that is sent now. Issuing a token always requires this.
    NewRead,
    /// Any read, even one that is already in flight.
    NextResponse,
}

impl HeldLocks {
    /// Remembers a znode that has been created, and schedules its deletion at the lock's deadline.
    pub(super) fn insert(&self, key: LockKey, session: &Session, path: String, lock: Lock) {
        // Lock the map before spawning, so that the task cannot try to remove the entry before it is
        // inserted.
        let mut locks = self.0.lock();
        let lock = Arc::new(Mutex::new(lock));
        let expiry = self
            .clone()
            .expire(key.clone(), session.clone(), path.clone(), lock.clone());
        let held = HeldLock {
            session: session.clone(),
            path,
            request: None,
            key: key.clone(),
            lock,
            reads: Arc::default(),
            // Spawn on the session's runtime, because the caller's runtime may shut down earlier.
            expiry: session.runtime.spawn(expiry).abort_handle(),
        };
        locks.insert(key, held);
    }

    async fn expire(self, key: LockKey, session: Session, path: String, lock: Arc<Mutex<Lock>>) {
        let mut check_pause = FIRST_CHECK_PAUSE;
        loop {
            let remaining = lock.lock().term.deadline.remaining();
            if remaining.is_zero() {
                break;
            }
            tokio::time::sleep(remaining.min(check_pause)).await;
            if remaining > check_pause {
                // A slow response must not delay the deletion.
                let read = session.read(path.clone(), RequestTimeout::DEFAULT);
                let check = tokio::time::timeout(remaining - check_pause, read);
                if let Ok(Ok(None)) = check.await {
                    return self.remove(&key, &path);
                }
                check_pause *= 2;
            }
        }
        tracing::debug!(fence = %key.0, "znode expired: not renewed in this process before its deadline");
        session.delete_with_retries(&key.0, &path).await;
        self.remove(&key, &path);
    }

    /// Remembers the new znode of an adoption that ZooKeeper has executed. The TTL counts from now, because
    /// the former process may have renewed the lock while the request was on its way.
    pub(super) fn insert_adopted(&self, key: LockKey, session: &Session, path: String, lock: Lock) {
        let term = Term::new(Moment::now(), lock.term.ttl);
        self.insert(key, session, path, Lock { term, ..lock });
    }

    /// Remembers the new znode of an adoption that got no response, if ZooKeeper has executed it.
    pub(super) async fn insert_if_adopted(self, key: LockKey, session: Session, path: String, lock: Lock) {
        let read = || async {
            match session.read(path.clone(), RequestTimeout::DEFAULT).await {
                Err(_) if session.is_over() => Ok(None),
                read => read,
            }
        };
        if let Ok(Some(_)) = background_release::retry(&key.0, Moment::now() + Duration::MAX, read).await {
            self.insert_adopted(key, &session, path, lock);
        }
    }

    /// Records which request has acquired a lock.
    pub(super) fn set_request(&self, key: &LockKey, request: Uuid) {
        if let Some(held) = self.0.lock().get_mut(key) {
            held.request = Some(request);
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

    pub(super) async fn confirm(&self, proof: Proof, timeout: RequestTimeout) -> Confirmation {
        match proof {
            Proof::NewRead => overlapping_reads::confirm(&self.session, &self.path, timeout).await,
            Proof::NextResponse => {
                let ttl = self.lock.lock().term.ttl;
                let response =
                    in_time(timeout, self.reads.next(&self.session, &self.path, ttl, timeout)).await;
                response.unwrap_or(Err(ZkError::Timeout))
            }
        }
    }

    /// Extends the lock after ZooKeeper has confirmed a request that was sent at `sent`. Returns `None` if
    /// the lock has expired.
    pub(super) fn extend(&self, sent: Moment) -> Option<Lock> {
        let mut lock = self.lock.lock();
        if lock.term.deadline.has_passed() {
            return None;
        }
        // Count the znode's expiry from now, not from `sent`. A renewal that was sent later may have finished
        // first, even in another process, and its term must not be cut short.
        lock.term = Term::new(Moment::now(), lock.term.ttl);
        Some(Lock {
            number: lock.number,
            term: Term::new(sent, lock.term.ttl),
        })
    }
}
