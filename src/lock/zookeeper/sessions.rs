//! The pool of this process's ZooKeeper sessions.
//!
//! A session's timeout is fixed when it begins, and by default a server accepts only 60 connections from one
//! address. So locks with similar TTLs share a session. All locks whose TTL exceeds the server's maximum
//! session timeout also share one. When a session is full, another one begins. Idle sessions are
//! disconnected.
//!
//! After its leader is killed, ZooKeeper 3.8.0 can log that a `NEWLEADER ACK` is "from a different epoch",
//! and form a quorum only after `initLimit`. If that takes most of a TTL, holders lose their leases.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use zookeeper_client::Error as ZkError;

use super::{connector::SessionConnector, session::Session};
use crate::{
    error::Error,
    lock::{
        RequestTimeout,
        last_failure::LastFailure,
        slow_servers::{HEDGE_DELAY, no_answer},
    },
    runtime::{
        clock::Moment,
        retry::{Backoff, hedge},
    },
};

/// How long it may take to begin a session. A server that has just started loads its TLS code during the
/// first handshake, which takes many seconds on a busy machine.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long to retry while all servers refuse a session, as they do during an election.
const RETRY_PERIOD: Duration = Duration::from_secs(4);
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Requests that belong to no lock of this process use the session for this TTL. It is the default TTL of
/// leases, so that most processes need only one session.
const STATUS_TTL: Duration = Duration::from_secs(30);

/// A shorter session could expire while the machine is busy. This is also the servers' default minimum, which
/// is two ticks.
const MIN_SESSION_TIMEOUT: Duration = Duration::from_secs(4);

/// How often the server's maximum session timeout is read again while it shortens TTLs, because an operator
/// may have raised it.
const LIMIT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long that read may delay a request. If it times out, the last known limit applies.
const LIMIT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The sessions of one timeout are idle if none has a lock, a waiter or a request. They are disconnected this
/// long after the pool last handed one out, or earlier if more than [`MAX_IDLE_SESSIONS`] timeouts are idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_SESSIONS: usize = 8;

/// The sessions of this process in one ensemble, keyed by their requested timeout.
#[derive(Debug)]
pub(super) struct Sessions {
    connector: Arc<SessionConnector>,
    slots: Arc<SessionSlots>,
    /// The longest session that the server allows, once it has shortened one.
    limit: Mutex<Option<SessionLimit>>,
    pub(super) last_failure: LastFailure,
}

type SessionSlots = Mutex<HashMap<Duration, SessionSlot>>;

#[derive(Debug)]
struct SessionSlot {
    /// Locked while a session is being established, so that this happens once.
    sessions: Arc<tokio::sync::Mutex<Vec<Session>>>,
    last_used: Instant,
}

#[derive(Debug)]
struct SessionLimit {
    longest: Duration,
    checked: Instant,
}

impl Sessions {
    pub(super) fn new(connector: Arc<SessionConnector>) -> Arc<Self> {
        Arc::new(Self {
            connector,
            slots: Arc::default(),
            limit: Mutex::default(),
            last_failure: LastFailure::default(),
        })
    }

    /// Returns a session for requests that create no znode.
    pub(super) async fn for_status(self: &Arc<Self>, timeout: RequestTimeout) -> Result<Session, Error> {
        self.get(STATUS_TTL, timeout, Some).await
    }

    /// Returns a session in which one znode of this queue is reserved. The session's timeout is at least
    /// `ttl`, unless the server's limit is lower.
    pub(super) async fn for_lock(
        self: &Arc<Self>,
        queue: &str,
        ttl: Duration,
        timeout: RequestTimeout,
    ) -> Result<Session, Error> {
        self.get(ttl, timeout, |session| session.reserve_znode(queue))
            .await
    }

    /// Returns all sessions. Waits for those that are being established.
    pub(super) async fn all(&self) -> Vec<Session> {
        let slots: Vec<_> = self
            .slots
            .lock()
            .values()
            .map(|slot| slot.sessions.clone())
            .collect();
        let sessions = slots.iter().map(|slot| async { slot.lock().await.clone() });
        join_all(sessions).await.concat()
    }

    /// Returns the first session for this TTL that `accept` takes, and begins one if there is none.
    async fn get(
        self: &Arc<Self>,
        ttl: Duration,
        limit: RequestTimeout,
        accept: impl Fn(Session) -> Option<Session>,
    ) -> Result<Session, Error> {
        let ttl = self.shorten(ttl).await;
        let session_timeout = session_timeout(ttl);
        let slot = {
            let mut slots = self.slots.lock();
            let sessions = slots.remove(&session_timeout).map(|slot| slot.sessions);
            let slot = SessionSlot {
                sessions: sessions.unwrap_or_default(),
                last_used: Instant::now(),
            };
            slots.entry(session_timeout).or_insert(slot).sessions.clone()
        };
        let get = async {
            let mut sessions = slot.lock_owned().await;
            sessions.retain(|session| !session.is_over() && session.timeout() >= ttl.min(self.known_limit()));
            loop {
                if let Some(session) = sessions.iter().map(Session::or_stand_in).find_map(&accept) {
                    return Ok(session);
                }
                // Connect in a task. If that takes too long for this request, the caller's retry can still
                // use the session.
                let pool = self.clone();
                let begun = tokio::spawn(async move {
                    sessions.push(pool.begin(ttl).await?);
                    Ok::<_, Error>(sessions)
                });
                sessions = begun.await.map_err(|error| self.unavailable(error))??;
            }
        };
        let limit = match self.connector.tls {
            Some(_) => limit.unwrap_or(BEGIN_TIMEOUT),
            None => limit.get(),
        };
        timeout(limit, get)
            .await
            .map_err(|_| self.unavailable(no_answer(limit)))?
    }

    /// Begins a session for locks of this TTL, on whichever server responds first.
    async fn begin(&self, ttl: Duration) -> Result<Session, Error> {
        close_idle(&self.slots);
        let is_transient = |error: &ZkError| *error != ZkError::AuthFailed;
        let connect = || Session::connect(&self.connector, session_timeout(ttl));
        let mut give_up = None;
        let attempts = Backoff::new(FIRST_RETRY_PAUSE, LONGEST_RETRY_PAUSE).retry(
            || hedge(HEDGE_DELAY, connect, is_transient),
            |error, pause| {
                self.last_failure
                    .record(self.explain(error, RequestTimeout::DEFAULT));
                let give_up = give_up.get_or_insert_with(|| Moment::now() + RETRY_PERIOD);
                (is_transient(error) && pause < give_up.remaining()).then_some(pause)
            },
        );
        let session = timeout(BEGIN_TIMEOUT, attempts)
            .await
            .map_err(|_| self.unavailable(no_answer(BEGIN_TIMEOUT)))?
            .map_err(|error| self.error(error, RequestTimeout::DEFAULT))?;
        if session.timeout() < ttl {
            self.set_limit(session.timeout());
        }
        tokio::spawn(close_idle_regularly(
            Arc::downgrade(&self.slots),
            Arc::downgrade(&session.runtime_probe),
        ));
        Ok(session)
    }

    /// Shortens a TTL to the longest session that the server allows, as far as that is known.
    async fn shorten(&self, ttl: Duration) -> Duration {
        let is_outdated = match &mut *self.limit.lock() {
            Some(limit) if ttl > limit.longest && limit.checked.elapsed() > LIMIT_CHECK_INTERVAL => {
                limit.checked = Instant::now();
                true
            }
            _ => false,
        };
        if is_outdated {
            let servers = self.connector.address.connect_string();
            let check = Box::pin(self.connector.longest_session(&servers));
            if let Ok(Ok(longest)) = timeout(LIMIT_CHECK_TIMEOUT, check).await {
                self.set_limit(longest);
            }
        }
        ttl.min(self.known_limit())
    }

    fn known_limit(&self) -> Duration {
        self.limit
            .lock()
            .as_ref()
            .map_or(Duration::MAX, |limit| limit.longest)
    }

    fn set_limit(&self, longest: Duration) {
        let checked = Instant::now();
        *self.limit.lock() = Some(SessionLimit { longest, checked });
    }

    /// Adds the URL's current login to a session whose request was denied under the login `refused`. Returns
    /// whether the session now has a different login, so that a retry can succeed.
    pub(super) async fn log_in_again(
        &self,
        session: &Session,
        refused: &Option<Vec<u8>>,
        timeout: RequestTimeout,
    ) -> bool {
        match self.connector.login() {
            Some(login) if Some(&login) != refused.as_ref() => session.add_login(login, timeout).await,
            _ => false,
        }
    }

    pub(super) fn error(&self, error: ZkError, timeout: RequestTimeout) -> Error {
        self.unavailable(self.explain(&error, timeout))
    }

    fn explain(&self, error: &ZkError, timeout: RequestTimeout) -> String {
        let detail = match error {
            // The client library reports both causes as the same error.
            ZkError::NoHosts if self.connector.tls.is_some() => {
                "no server accepts a connection, or a certificate was rejected: `fencegate doctor` tells \
                 which"
                    .to_owned()
            }
            ZkError::NoHosts => {
                "no server accepts a connection: they may be down, or this machine may have reached their \
                 maxClientCnxns"
                    .to_owned()
            }
            ZkError::Timeout => no_answer(timeout.get()).to_string(),
            ZkError::NoAuth => {
                "the login may not use its znodes: check user and password in the URL, and that \
                 the ACLs name its digest identity, not a SASL one"
                    .to_owned()
            }
            // The cause cannot be a wrong password, because the digest scheme accepts every password.
            ZkError::AuthFailed => {
                "the server requires another kind of login, such as SASL. fencegate logs in \
                 only with the digest scheme, and only if the URL has a user: allow that in \
                 enforce.auth.schemes, and turn off sessionRequireClientSASLAuth"
                    .to_owned()
            }
            error => error.to_string(),
        };
        self.connector.explain(detail)
    }

    fn unavailable(&self, detail: impl ToString) -> Error {
        Error::LockServiceUnavailable {
            service: self.connector.address.to_string(),
            detail: detail.to_string(),
        }
    }
}

impl SessionSlot {
    fn is_idle(&self) -> bool {
        // Each lock, waiter and request has a clone of its session.
        let is_unused = |session: &Session| Arc::strong_count(&session.runtime_probe) == 1;
        Arc::strong_count(&self.sessions) == 1
            && self
                .sessions
                .try_lock()
                .is_ok_and(|sessions| sessions.iter().all(is_unused))
    }
}

/// Disconnects idle sessions, except for a few that were handed out recently.
fn close_idle(slots: &SessionSlots) {
    let mut slots = slots.lock();
    let idle = slots.iter().filter(|(_, slot)| slot.is_idle());
    let mut idle: Vec<_> = idle.map(|(key, slot)| (slot.last_used, *key)).collect();
    idle.sort_unstable_by_key(|(last_used, _)| Reverse(*last_used));
    for (rank, (last_used, key)) in idle.into_iter().enumerate() {
        if rank >= MAX_IDLE_SESSIONS || last_used.elapsed() >= IDLE_TIMEOUT {
            slots.remove(&key);
        }
    }
}

/// Calls [`close_idle`] for as long as a session exists.
async fn close_idle_regularly(slots: Weak<SessionSlots>, session: Weak<AbortOnDropHandle<()>>) {
    while session.strong_count() > 0 {
        tokio::time::sleep(IDLE_TIMEOUT / 3).await;
        if let Some(slots) = slots.upgrade() {
            close_idle(&slots);
        }
    }
}

/// Returns the session timeout for locks of this TTL. The TTL is rounded up, so that similar TTLs share a
/// session. Rounding adds at most a quarter, because the locks of a dead process last until their session
/// expires.
fn session_timeout(ttl: Duration) -> Duration {
    let ms = u64::try_from(ttl.max(MIN_SESSION_TIMEOUT).as_millis()).unwrap_or(u64::MAX / 2);
    // 2048, 2560, 3072, 3584, 4096, 5120 and so on: four steps for each power of two.
    Duration::from_millis(ms.next_multiple_of(ms.next_power_of_two() / 8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_little_longer_than_locks() {
        for ms in [1, 2000, 4000, 4096, 4097, 10_000, 30_000, 86_400_000] {
            let (ttl, session) = (
                Duration::from_millis(ms),
                session_timeout(Duration::from_millis(ms)),
            );
            assert!(session >= ttl, "{ttl:?}: {session:?}");
            assert!(
                session <= ttl.max(MIN_SESSION_TIMEOUT) * 5 / 4,
                "{ttl:?}: {session:?}"
            );
        }
    }
}
