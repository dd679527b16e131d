//! The queue of a fence: a key for each client that has the lock, or waits for it.
//!
//! The waiter of a client that has disconnected keeps its place until the gateway has removed it, as in
//! ZooKeeper. If hundreds leave at once, that can take over a second, in which an acquisition without `wait`
//! can fail although the fence is free.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::{
    Compare, CompareOp, Error as EtcdError, EventType, GetOptions, KeyValue, PutOptions, SortOrder,
    SortTarget, Txn, TxnOp, TxnOpResponse, TxnResponse, WatchFilterType, WatchOptions, WatchStream,
};
use serde::{Deserialize, Serialize};

use super::{EtcdLocks, connection::EtcdConnection, held_error, session::EtcdSession};
use crate::{
    database::DatabaseId,
    error::Error,
    lock::{Attempt, LockRequest, LockServiceAdmin, RequestTimeout, Term},
    runtime::{
        background_release::{self, UndoGuard},
        batches::Priority,
        clock::Moment,
    },
    types::{name::FenceName, token::LockOwner},
};

/// After this time in the queue, a waiter moves its key to a session with a short TTL. Otherwise the key of a
/// dead waiter could block the queue for the lock's whole TTL.
const LONG_WAIT: Duration = Duration::from_secs(2);

/// TTL of that short session.
const WAITING_TTL: Duration = Duration::from_secs(30);

/// A key in the queue of a fence.
#[derive(Debug, Clone)]
pub(super) struct QueueKey {
    pub(super) key: Vec<u8>,
    pub(super) create_revision: i64,
    pub(super) lease: i64,
    /// `None` for an external lock, whose client does not use fencegate.
    pub(super) value: Option<LockValue>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LockValue {
    fencegate_owner: String,
    pub(super) label: String,
    ttl_ms: u64,
    #[serde(default)]
    pub(super) database: DatabaseId,
}

impl EtcdLocks {
    /// Puts the request's key if the lock is free, or if the request is willing to wait. Returns that key
    /// even if it was not put, and the holder's key if the lock was already held.
    pub(super) async fn join_queue(
        &self,
        request: &LockRequest,
        session: &EtcdSession,
        timeout: RequestTimeout,
    ) -> Result<(QueueKey, Option<QueueKey>), EtcdError> {
        let queue = self.queue_prefix(&request.fence);
        let key = format!("{queue}{:x}", session.lease).into_bytes();
        let value = LockValue::new(request, session);
        let put = || value.put(&key, session);
        let is_free = Compare::create_revision(queue.clone(), CompareOp::Equal, 0).with_prefix();
        let mut otherwise = vec![TxnOp::get(queue, Some(sorted(SortOrder::Ascend)))];
        if !request.wait.is_zero() {
            otherwise.push(put());
        }
        let txn = Txn::new().when([is_free]).and_then([put()]);
        let written = self
            .client
            .write_once(
                &request.fence,
                txn.or_else(otherwise),
                Priority::Acquisition,
                timeout,
            )
            .await?;
        let holder = read_key(&written.answer);
        let key = QueueKey {
            key,
            create_revision: written.revision,
            lease: session.lease,
            value: Some(value),
        };
        Ok((key, holder))
    }

    /// Takes over the lock that an earlier request of the same owner acquired: moves the holder's key to a
    /// new session, and deletes this request's `waiting` key. Returns `None` if the holder's key has changed,
    /// or the new session has expired.
    ///
    /// The owner may already be using the lock, so the new session is never revoked. The session is also
    /// renewed after the transaction. Otherwise a delayed transaction could make the lock expire before the
    /// deadline of its last renewal.
    pub(super) async fn adopt(
        &self,
        request: &LockRequest,
        holder: QueueKey,
        waiting: &QueueKey,
        timeout: RequestTimeout,
    ) -> Result<Option<(QueueKey, EtcdSession)>, Error> {
        let mut session = self.sessions.grant(request.ttl, timeout).await?;
        let (lease, ttl) = (session.lease, session.term.ttl);
        let renewal = self
            .sessions
            .clone()
            .keep_alive_with_retries(request.fence.clone(), lease, ttl);
        let renew_on_drop = UndoGuard::new(renewal);
        let attach = LockValue::new(request, &session).put(&holder.key, &session);
        let txn = Txn::new()
            .when([holder.exists(), holder.has_lease(holder.lease)])
            .and_then([attach, TxnOp::delete(waiting.key.clone(), None)]);
        let is_attached = self
            .client
            .write(&request.fence, txn, timeout)
            .await?
            .answer
            .succeeded();
        session.term = Term::new(Moment::now(), ttl);
        let is_alive = self.sessions.keep_alive(lease, timeout).await?;
        renew_on_drop.disarm();
        Ok((is_attached && is_alive).then_some((QueueKey { lease, ..holder }, session)))
    }

    /// Waits until `key` is first in the queue. Returns `false` if the key or its session is lost, and
    /// [`Error::Held`] after `give_up`.
    ///
    /// # Cancel safety
    /// Unless this returns `true`, the key leaves the queue, and the caller must not use the session again.
    /// That also applies if the future is dropped.
    pub(super) async fn wait_in_queue(
        &self,
        request: &LockRequest,
        session: &mut EtcdSession,
        key: &QueueKey,
        give_up: Moment,
        attempt: &Attempt,
    ) -> Result<bool, Error> {
        let timeout = attempt.request_timeout;
        let mut watched: Option<(Vec<u8>, WatchStream)> = None;
        let long_wait = Moment::now() + LONG_WAIT;
        let mut short_session = None;
        let mut leave = self.leave_on_drop(&request.fence, key, *session, None);
        loop {
            attempt.acquire_permit().await?;
            if !self.sessions.refresh(session, timeout).await? {
                return Ok(false);
            }
            if let Some(short) = &mut short_session
                && !self.sessions.refresh(short, timeout).await?
            {
                return Ok(false);
            }
            if short_session.is_none() && session.term.ttl > WAITING_TTL && long_wait.has_passed() {
                short_session = self.attach_to_short_session(&request.fence, key, timeout).await?;
                if short_session.is_none() {
                    return Ok(false);
                }
                leave.disarm();
                leave = self.leave_on_drop(&request.fence, key, *session, short_session);
            }
            let (exists, previous) = self.read_position(&request.fence, key, timeout).await?;
            if !exists {
                return Ok(false);
            }
            let Some(previous) = previous else {
                let Some(short) = short_session else {
                    leave.disarm();
                    return Ok(true);
                };
                let attach = key.attach(short.lease, key.lease);
                let answer = self.client.write(&request.fence, attach, timeout).await?.answer;
                // If the transaction was retried, its first attempt may already have attached the key.
                let is_attached =
                    answer.succeeded() || read_key(&answer).is_some_and(|found| found.lease == key.lease);
                if is_attached {
                    leave.disarm();
                    self.sessions.keep(short);
                }
                return Ok(is_attached);
            };
            if give_up.has_passed() {
                self.leave(&request.fence, key, *session, short_session, timeout)
                    .await?;
                leave.disarm();
                let status = self.status(&request.fence, timeout).await?;
                return Err(held_error(request, status.holder));
            }
            match &mut watched {
                Some((key, events)) if *key == previous.key => {
                    let pause = match &short_session {
                        None if session.term.ttl > WAITING_TTL => long_wait.remaining(),
                        None => until_shared_poll(session.term),
                        Some(short) => until_shared_poll(short.term),
                    };
                    let pause = give_up.remaining().min(pause);
                    attempt.release_permit();
                    if tokio::time::timeout(pause, until_deleted(events)).await.is_ok() {
                        watched = None;
                    }
                }
                // Start the watch, and then read the queue again, because the previous key may have been
                // deleted before the watch began.
                _ => watched = Some((previous.key.clone(), self.watch(&previous.key, timeout).await?)),
            }
        }
    }

    /// Removes a waiting key, which is attached to the short session if it has one.
    async fn leave(
        &self,
        fence: &FenceName,
        key: &QueueKey,
        session: EtcdSession,
        short_session: Option<EtcdSession>,
        timeout: RequestTimeout,
    ) -> Result<(), Error> {
        let txn = key.delete_if_attached(short_session.unwrap_or(session).lease);
        let is_deleted = self
            .client
            .write_departure(fence, txn, timeout)
            .await?
            .answer
            .succeeded();
        for session in short_session.into_iter().chain([session]) {
            if is_deleted {
                self.sessions.keep(session);
            } else {
                // Do not reuse the session. The key may have moved to the other session. Or it was adopted,
                // and still has the name that this session would give to its next key.
                self.sessions.revoke(session.lease, timeout).await?;
            }
        }
        Ok(())
    }

    /// Returns a guard that [removes a waiting key](Self::leave) on drop, unless it is disarmed.
    fn leave_on_drop(
        &self,
        fence: &FenceName,
        key: &QueueKey,
        session: EtcdSession,
        short_session: Option<EtcdSession>,
    ) -> UndoGuard<impl Future<Output = ()> + Send + use<>> {
        let (locks, fence, key) = (self.clone(), fence.clone(), key.clone());
        UndoGuard::new(async move {
            let leave = || locks.leave(&fence, &key, session, short_session, RequestTimeout::DEFAULT);
            background_release::retry_until(&fence, Moment::now() + session.term.ttl, leave).await;
        })
    }

    /// Returns whether a key is still in the queue, and the key before it.
    async fn read_position(
        &self,
        fence: &FenceName,
        key: &QueueKey,
        timeout: RequestTimeout,
    ) -> Result<(bool, Option<QueueKey>), Error> {
        let earlier = sorted(SortOrder::Descend).with_max_create_revision(key.create_revision - 1);
        let gets = [
            (key.key.clone(), Some(GetOptions::new().with_keys_only())),
            (self.queue_prefix(fence).into_bytes(), Some(earlier)),
        ];
        let [own, mut earlier] = self.reads.read(gets, Priority::Acquisition, timeout).await?;
        let exists = own
            .kvs()
            .iter()
            .any(|own| own.create_revision() == key.create_revision);
        Ok((exists, earlier.take_kvs().pop().map(QueueKey::from)))
    }

    /// Moves a waiting key to a short session, and returns that session. Returns `None` if the move failed,
    /// or its outcome is unknown.
    async fn attach_to_short_session(
        &self,
        fence: &FenceName,
        key: &QueueKey,
        timeout: RequestTimeout,
    ) -> Result<Option<EtcdSession>, Error> {
        let short = self.sessions.take(WAITING_TTL, timeout).await?;
        let revoke = self.revoke_on_drop(fence, &short);
        // Do not retry. A duplicate could arrive after the waiter has become the holder, and would move the
        // holder's key to this short session.
        let attached = self
            .client
            .write_once(
                fence,
                key.attach(key.lease, short.lease),
                Priority::Acquisition,
                timeout,
            )
            .await;
        if !attached.is_ok_and(|written| written.answer.succeeded()) {
            return Ok(None);
        }
        revoke.disarm();
        Ok(Some(short))
    }

    /// Watches a key from now on. A watch from an earlier revision gets its events up to 100 ms late.
    async fn watch(&self, key: &[u8], timeout: RequestTimeout) -> Result<WatchStream, Error> {
        let begin = async |etcd: Arc<EtcdConnection>| {
            let deletions = WatchOptions::new().with_filters([WatchFilterType::NoPut]);
            let mut events = etcd.watch_client().watch(key, Some(deletions)).await?;
            match events.message().await? {
                Some(answer) if answer.created() && !answer.canceled() => Ok(events),
                answer => Err(EtcdError::WatchError(format!("{answer:?}"))),
            }
        };
        self.client.send(timeout, begin).await
    }
}

impl LockValue {
    fn new(request: &LockRequest, session: &EtcdSession) -> Self {
        Self {
            fencegate_owner: request.owner.to_string(),
            label: request.label.clone(),
            database: request.database.clone(),
            ttl_ms: u64::try_from(session.term.ttl.as_millis()).unwrap_or(u64::MAX),
        }
    }

    fn put(&self, key: &[u8], session: &EtcdSession) -> TxnOp {
        let json = serde_json::to_vec(self).expect("texts and a number are always JSON");
        TxnOp::put(key, json, Some(PutOptions::new().with_lease(session.lease)))
    }
}

impl QueueKey {
    pub(super) fn is_of(&self, owner: &LockOwner) -> bool {
        self.value
            .as_ref()
            .is_some_and(|value| value.fencegate_owner == owner.to_string())
    }

    pub(super) fn ttl(&self) -> Duration {
        Duration::from_millis(self.value.as_ref().map_or(0, |value| value.ttl_ms))
    }

    pub(super) fn exists(&self) -> Compare {
        Compare::create_revision(self.key.clone(), CompareOp::Equal, self.create_revision)
    }

    fn has_lease(&self, lease: i64) -> Compare {
        Compare::lease(self.key.clone(), CompareOp::Equal, lease)
    }

    /// Returns a transaction that deletes the key if it is still attached to `lease`.
    pub(super) fn delete_if_attached(&self, lease: i64) -> Txn {
        Txn::new()
            .when([self.exists(), self.has_lease(lease)])
            .and_then([TxnOp::delete(self.key.clone(), None)])
    }

    /// Returns a transaction that moves the key from the lease `from` to the lease `to`. If the key is not
    /// attached to `from`, the transaction reads it instead.
    fn attach(&self, from: i64, to: i64) -> Txn {
        let options = PutOptions::new().with_ignore_value().with_lease(to);
        Txn::new()
            .when([self.exists(), self.has_lease(from)])
            .and_then([TxnOp::put(self.key.clone(), "", Some(options))])
            .or_else([TxnOp::get(self.key.clone(), None)])
    }
}

impl From<KeyValue> for QueueKey {
    fn from(key: KeyValue) -> Self {
        Self {
            key: key.key().to_vec(),
            create_revision: key.create_revision(),
            lease: key.lease(),
            value: serde_json::from_slice(key.value()).ok(),
        }
    }
}

/// Returns the options to get the first key under a prefix, sorted by create revision.
pub(super) fn sorted(order: SortOrder) -> GetOptions {
    GetOptions::new()
        .with_prefix()
        .with_sort(SortTarget::Create, order)
        .with_limit(1)
}

/// Returns how long a waiter sleeps before it renews its session. The renewal interval is shortened by up to
/// a tenth, so that many waiters wake at the same moment, and their reads share a transaction.
fn until_shared_poll(term: Term) -> Duration {
    let interval = term.renewal_interval();
    interval - (Moment::now() + interval).since_multiple_of(interval / 10)
}

/// Returns the key that a transaction read, if it read one.
fn read_key(answer: &TxnResponse) -> Option<QueueKey> {
    match answer.op_responses().into_iter().next()? {
        TxnOpResponse::Get(mut read) => read.take_kvs().pop().map(QueueKey::from),
        _ => None,
    }
}

/// Waits until a watched key is deleted, or the watch ends.
async fn until_deleted(events: &mut WatchStream) {
    while let Ok(Some(answer)) = events.message().await {
        if answer.canceled()
            || answer
                .events()
                .iter()
                .any(|event| event.event_type() == EventType::Delete)
        {
            return;
        }
    }
}
