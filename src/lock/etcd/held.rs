//! The locks that this process has acquired, until it releases them.

use std::{collections::HashMap, time::Duration};

use uuid::Uuid;

use super::{queue::QueueKey, session::EtcdSession};
use crate::{
    lock::{Lock, LockRequest, Term},
    runtime::clock::Moment,
    types::{name::FenceName, token::LockOwner},
};

/// Minimum number of held locks at which the expired ones are removed.
const MIN_CLEANUP_SIZE: usize = 1024;

/// With at least this many locks, routine renewals wait for up to [`SHARED_RENEWAL_INTERVAL`], and are sent
/// together. That halves etcd's work.
const MIN_LOCKS_FOR_SHARED_RENEWALS: usize = 100;
const SHARED_RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct HeldKeys {
    pub(super) keys: HashMap<(FenceName, LockOwner), HeldKey>,
    /// Number of locks at which the expired ones are removed: other processes may have released them.
    cleanup_size: usize,
}

#[derive(Debug, Clone)]
pub(super) struct HeldKey {
    pub(super) key: QueueKey,
    pub(super) session: EtcdSession,
    /// The request that got the lock.
    pub(super) request: Uuid,
}

impl HeldKeys {
    pub(super) fn insert(&mut self, request: &LockRequest, key: QueueKey, session: EtcdSession) -> Lock {
        if self.keys.len() >= self.cleanup_size {
            self.keys
                .retain(|_, held| !held.session.term.deadline.has_passed());
            self.cleanup_size = (self.keys.len() * 2).max(MIN_CLEANUP_SIZE);
        }
        let lock = Lock {
            number: Some(key.create_revision),
            term: session.term,
        };
        let held = HeldKey {
            key,
            session,
            request: request.id,
        };
        self.keys.insert((request.fence.clone(), request.owner), held);
        lock
    }

    /// Records that etcd has renewed this lease of a lock.
    pub(super) fn set_term(&mut self, lock: &(FenceName, LockOwner), lease: i64, term: Term) {
        if let Some(held) = self.keys.get_mut(lock).filter(|held| held.session.lease == lease) {
            held.session.term = term;
        }
    }

    /// Returns how long a renewal waits for others. Only a routine one does: the caller of an early renewal
    /// may need it for a write, and a late one has no time to lose.
    pub(super) fn renewal_delay(&self, lock: &(FenceName, LockOwner)) -> Option<Duration> {
        let Term { ttl, deadline } = self.keys.get(lock)?.session.term;
        let is_routine = (ttl / 2..ttl * 3 / 4).contains(&deadline.remaining());
        let interval = SHARED_RENEWAL_INTERVAL.min(ttl / 100);
        (is_routine && self.keys.len() >= MIN_LOCKS_FOR_SHARED_RENEWALS)
            .then(|| interval - Moment::now().since_multiple_of(interval))
    }
}
