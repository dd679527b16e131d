//! Sessions: etcd leases that are reused, for one lock at a time.
//!
//! If the process dies, the lease expires after its TTL, and etcd deletes the key that is attached to it.
//!
//! etcd's minimum TTL is 1.5 times its election timeout, in whole seconds. A new leader starts each TTL
//! again. The feature `LeaseCheckpoint` prevents that only if the TTL exceeds five minutes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{client::EtcdClient, connection::EtcdConnection, errors::is_lease_not_found};
use crate::{
    error::Error,
    lock::{RequestTimeout, Term},
    runtime::{background_release, clock::Moment},
    types::name::FenceName,
};

/// A session with less than this fraction of its TTL left is renewed before it is used.
const MIN_FRESH_PART: f64 = 0.85;

/// The pool of this process's unused sessions, keyed by the requested TTL in seconds. Clones share the pool.
#[derive(Debug, Clone)]
pub(super) struct SpareSessions {
    client: Arc<EtcdClient>,
    spare: Arc<Mutex<HashMap<i64, Vec<EtcdSession>>>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct EtcdSession {
    /// The id of the etcd lease.
    pub(super) lease: i64,
    /// The TTL that was requested, in seconds.
    requested_ttl: i64,
    /// The TTL that etcd granted, which is at least about two seconds, and the session's deadline.
    pub(super) term: Term,
}

impl SpareSessions {
    pub(super) fn new(client: Arc<EtcdClient>) -> Self {
        Self {
            client,
            spare: Arc::default(),
        }
    }

    /// Returns a spare session, or a new one.
    pub(super) async fn take(&self, ttl: Duration, timeout: RequestTimeout) -> Result<EtcdSession, Error> {
        loop {
            let spare = self.spare.lock().get_mut(&whole_seconds(ttl)).and_then(Vec::pop);
            let Some(mut session) = spare else { break };
            if !session.term.deadline.has_passed() && self.refresh(&mut session, timeout).await? {
                return Ok(session);
            }
        }
        self.grant(ttl, timeout).await
    }

    /// Returns a new session.
    pub(super) async fn grant(&self, ttl: Duration, timeout: RequestTimeout) -> Result<EtcdSession, Error> {
        let requested_ttl = whole_seconds(ttl);
        let sent = Moment::now();
        let grant = async |etcd: Arc<EtcdConnection>| etcd.lease_client().grant(requested_ttl, None).await;
        let granted = self.client.send(timeout, grant).await?;
        let ttl = Duration::from_secs(granted.ttl().unsigned_abs());
        Ok(EtcdSession {
            lease: granted.id(),
            requested_ttl,
            term: Term::new(sent, ttl),
        })
    }

    /// Returns a session to the pool. No key may be attached to it.
    pub(super) fn keep(&self, session: EtcdSession) {
        let mut spare = self.spare.lock();
        let spare = spare.entry(session.requested_ttl).or_default();
        if spare
            .first()
            .is_some_and(|oldest| oldest.term.deadline.has_passed())
        {
            spare.retain(|session| !session.term.deadline.has_passed());
        }
        spare.push(session);
    }

    /// Forgets all spare sessions.
    pub(super) fn clear(&self) {
        self.spare.lock().clear();
    }

    /// Renews a session unless most of its TTL is left. Returns `false` if it has expired or was revoked.
    pub(super) async fn refresh(
        &self,
        session: &mut EtcdSession,
        timeout: RequestTimeout,
    ) -> Result<bool, Error> {
        let Term { ttl, deadline } = session.term;
        if deadline.remaining() >= ttl.mul_f64(MIN_FRESH_PART) {
            return Ok(true);
        }
        session.term = Term::new(Moment::now(), ttl);
        self.keep_alive(session.lease, timeout).await
    }

    /// Renews an etcd lease. Returns `false` if it has expired or was revoked.
    pub(super) async fn keep_alive(&self, lease: i64, timeout: RequestTimeout) -> Result<bool, Error> {
        let renew = async |etcd: Arc<EtcdConnection>| match etcd.keep_alives.renew(lease).await {
            Err(error) if is_lease_not_found(&error) => Ok(false),
            renewed => renewed,
        };
        self.client.send(timeout, renew).await
    }

    /// Renews an etcd lease once, and retries until etcd responds or the lease has expired.
    pub(super) async fn keep_alive_with_retries(self, fence: FenceName, lease: i64, ttl: Duration) {
        let _ = background_release::retry(&fence, Moment::now() + ttl, || {
            self.keep_alive(lease, RequestTimeout::DEFAULT)
        })
        .await;
    }

    /// Revokes an etcd lease, which deletes the key that is attached to it.
    pub(super) async fn revoke(&self, lease: i64, timeout: RequestTimeout) -> Result<(), Error> {
        let revoke = async |etcd: Arc<EtcdConnection>| match etcd.lease_client().revoke(lease).await {
            Err(error) if is_lease_not_found(&error) => Ok(()),
            revoked => revoked.map(drop),
        };
        self.client.send(timeout, revoke).await
    }

    /// Revokes an etcd lease. Retries for up to `ttl`, after which the lease has expired anyway.
    pub(super) async fn revoke_with_retries(self, fence: FenceName, lease: i64, ttl: Duration) {
        background_release::retry_until(&fence, Moment::now() + ttl, || {
            self.revoke(lease, RequestTimeout::DEFAULT)
        })
        .await;
    }
}

fn whole_seconds(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}
