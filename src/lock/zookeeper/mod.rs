//! Locks in ZooKeeper.
//!
//! Clients queue up for a lock: each creates an ephemeral sequential znode,
//! `<prefix>/<fence>/_c_<uuid>-lock-0000000001`. The owner of the first one holds the lock. Each other client waits
//! until the znode before it is deleted. Curator's `InterProcessMutex` has the same layout, so its locks and
//! fencegate's exclude each other. So do those of kazoo's `Lock`, if it is told the pattern `-lock-`.
//!
//! The number of a lock is the `czxid` of its znode. The sequence at the end of the name would not do: it has 32
//! bits, and starts again when the server has deleted the znode of an unused queue.
//!
//! A znode exists until it is deleted, or until the session ends that created it. Locks share sessions, so this
//! process deletes the znode of a lock that was not renewed in time. If the process dies, the server ends the
//! session after its timeout. That is why only the process that acquired a lock can renew it. Any process can
//! release it.

mod session;
#[cfg_attr(not(feature = "zookeeper-tls"), path = "no_tls.rs")]
mod tls;
mod url;

use std::{
    collections::HashMap,
    io,
    sync::{Arc, Once, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;
use zookeeper_client::Error as ZkError;

pub use self::url::ZookeeperUrl;
use self::{
    session::{Contender, Session, Sessions, ZnodeData},
    tls::ZookeeperTls,
};
use super::{
    Facts, Lock, LockHolder, LockRequest, LockService, LockServiceAdmin, LockStatus, Server, Term,
    keep_lock_of_other_database,
};
use crate::{
    background_release, clock::Moment, database::DatabaseId, error::Error, name::FenceName,
    server_url::UrlSource, server_url::host_and_port, token::LockOwner,
};

/// Number of times that a client queues up if it loses its place, even if the wait is over.
const MIN_ATTEMPTS: u32 = 3;

/// Requests that belong to no lock of this process use the session for locks of this TTL. It is the default one,
/// so that most processes have a single session.
const STATUS_TTL: Duration = Duration::from_secs(30);

/// How long a server may take to tell its status. Its first TLS handshake can take seconds.
const SERVER_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest session that a server allows, as its configuration names it.
const LONGEST_SESSION: &str = "maxSessionTimeout";

/// The lock service in a ZooKeeper ensemble.
#[derive(Debug)]
pub struct ZookeeperLocks {
    sessions: Sessions,
    held: HeldLocks,
    /// URL of this process's gateway.
    gateway: OnceLock<String>,
    warning_of_short_sessions: Once,
}

impl ZookeeperLocks {
    /// Returns the lock service at `zookeeper://user:password@a:2181,b:2181/prefix`, or with TLS at
    /// `zookeepers://a:2281,b:2281/prefix?ca=FILE&cert=FILE&key=FILE`. Does not connect yet.
    ///
    /// # Errors
    /// [`Error::LockServiceUrl`] if the URL cannot be used.
    pub fn new(url: impl Into<UrlSource>) -> Result<Self, Error> {
        Ok(Self {
            sessions: Sessions::new(url.into())?,
            held: HeldLocks::default(),
            gateway: OnceLock::new(),
            warning_of_short_sessions: Once::new(),
        })
    }

    /// Queues up for a lock, and waits for it. The outer error is ZooKeeper's, the inner one the caller's.
    async fn queue_up(
        &self,
        session: &Session,
        request: &LockRequest,
        give_up: Moment,
    ) -> Result<Result<Lock, Error>, ZkError> {
        let queue = self.sessions.address.queue_path(&request.fence);
        if request.wait.is_zero()
            && let Some((holder, _)) = session.holder(&queue).await?
        {
            return Ok(Err(self.refusal(request, &holder)));
        }
        // As in Curator's protected mode, a UUID identifies the znode if the answer to its creation is lost.
        let name_prefix = format!("_c_{}-lock-", Uuid::new_v4());
        let path_prefix = format!("{queue}/{name_prefix}");
        let delete_on_drop = {
            let (session, fence, path_prefix) = (session.clone(), request.fence.clone(), path_prefix.clone());
            background_release::UndoGuard::new(async move {
                session.delete_with_retries(&fence, &path_prefix).await
            })
        };
        let data = ZnodeData::new(request, self.gateway.get());
        let mut sent = Moment::now();
        // Sent together. The server handles both in this order, so the queue contains the new znode.
        let (created, names) = join(session.create(&path_prefix, &data), session.queue(&queue)).await;
        if created == Err(ZkError::NoNode) {
            delete_on_drop.disarm();
            session
                .create_queue(&self.sessions.address.prefix, &queue)
                .await?;
            return Err(ZkError::NoNode);
        }
        let (mut number, mut names) = (created?, names?);
        loop {
            let place = names.iter().position(|name| name.starts_with(&name_prefix));
            // The znode is gone if the session ended, or if an administrator deleted it.
            let place = place.ok_or(ZkError::NoNode)?;
            let path = format!("{queue}/{}", names[place]);
            if place == 0 {
                if number.is_none() {
                    number = session.read(path.clone()).await?.map(|znode| znode.czxid);
                }
                let term = Term::new(sent, self.granted_ttl(request.ttl, session));
                self.held.insert(
                    (request.fence.clone(), request.owner),
                    session,
                    path,
                    Lock { number, term },
                );
                delete_on_drop.disarm();
                return Ok(Ok(Lock { number, term }));
            }
            if let Some(holder) = session.read(format!("{queue}/{}", names[0])).await?
                && (give_up.has_passed() || self.other_gateway(&request.owner, &holder).is_some())
            {
                // Not in the background: the caller's next attempt would have to wait for this znode.
                if session.delete(&path).await.is_ok() {
                    delete_on_drop.disarm();
                }
                return Ok(Err(self.refusal(request, &holder)));
            }
            let predecessor = format!("{queue}/{}", names[place - 1]);
            session
                .wait_until_deleted(&predecessor, give_up.remaining())
                .await?;
            sent = Moment::now();
            names = session.queue(&queue).await?;
        }
    }

    /// A lock does not outlast its session.
    fn granted_ttl(&self, ttl: Duration, session: &Session) -> Duration {
        let longest = session.timeout();
        if ttl > longest {
            self.warning_of_short_sessions.call_once(|| {
                let (requested, granted) = (humantime::format_duration(ttl), humantime::format_duration(longest));
                tracing::warn!(%requested, %granted, "lease shortened to the longest session that ZooKeeper allows: raise maxSessionTimeout in zoo.cfg");
            });
        }
        ttl.min(longest)
    }

    /// Returns the error for a client that does not get the lock.
    fn refusal(&self, request: &LockRequest, holder: &Contender) -> Error {
        match self.other_gateway(&request.owner, holder) {
            Some(gateway) => Error::LeaseElsewhere {
                gateway: Some(gateway),
            },
            None => {
                let holder = Some(Box::new(self.describe(&request.fence, holder)));
                Error::Held {
                    fence: request.fence.clone(),
                    holder,
                }
            }
        }
    }

    /// Returns the gateway that acquired the lock for this owner, if it is another one.
    fn other_gateway(&self, owner: &LockOwner, holder: &Contender) -> Option<String> {
        let data = holder
            .data
            .as_ref()
            .filter(|data| data.owner == owner.to_string())?;
        // An earlier process may have had the URL of this one, or two gateways advertise the same by mistake.
        data.gateway
            .clone()
            .filter(|gateway| self.gateway.get() != Some(gateway))
    }

    fn describe(&self, fence: &FenceName, holder: &Contender) -> LockHolder {
        let data = holder.data.as_ref();
        let held = data.and_then(|data| self.held.get(&(fence.clone(), data.owner.parse().ok()?)));
        LockHolder {
            number: Some(holder.czxid),
            label: data.map(|data| data.label.clone()).unwrap_or_default(),
            // If another process holds the lock, only that one knows when it was renewed.
            expires_in: held
                .map(|held| held.lock.term.deadline.remaining())
                .or_else(|| Some(Duration::from_millis(data?.ttl_ms))),
            is_external: data.is_none(),
        }
    }

    /// Returns the holder of a lock, and the number of waiting clients.
    async fn holder(&self, fence: &FenceName) -> Result<Option<(Contender, usize)>, Error> {
        let queue = self.sessions.address.queue_path(fence);
        let session = self.sessions.get(STATUS_TTL).await?;
        let holder = match session.holder(&queue).await {
            Err(_) if session.is_over() => self.sessions.get(STATUS_TTL).await?.holder(&queue).await,
            Err(ZkError::NoAuth) if self.sessions.log_in_again(&session).await => {
                session.holder(&queue).await
            }
            holder => holder,
        };
        holder.map_err(|error| self.sessions.error(error))
    }

    /// Renews a lock that this process acquired.
    async fn renew_held(&self, key: &LockKey, held: HeldLock) -> Result<Lock, Error> {
        let sent = Moment::now();
        match held.session.read(held.path.clone()).await {
            Ok(Some(_)) => self.held.extend(key, &held.path, sent).ok_or(Error::LeaseLost),
            Err(error) if !held.session.is_over() => Err(self.sessions.error(error)),
            Ok(None) | Err(_) => {
                self.held.remove(key, &held.path);
                Err(Error::LeaseLost)
            }
        }
    }
}

#[async_trait]
impl LockService for ZookeeperLocks {
    fn name(&self) -> &'static str {
        "zookeeper"
    }

    fn advertise(&self, gateway: &str) {
        let _ = self.gateway.set(gateway.to_owned());
    }

    async fn acquire(&self, request: &LockRequest) -> Result<Lock, Error> {
        let give_up = Moment::now() + request.wait;
        let key = (request.fence.clone(), request.owner);
        if let Some(held) = self.held.get(&key) {
            match self.renew_held(&key, held).await {
                Err(Error::LeaseLost) => {}
                renewed => return renewed,
            }
        }
        let mut attempts = 0;
        loop {
            attempts += 1;
            let session = self.sessions.get(request.ttl).await?;
            match self.queue_up(&session, request, give_up).await {
                // The queue did not exist yet, or the client lost its place in it.
                Err(error)
                    if (error == ZkError::NoNode || session.is_over())
                        && (attempts < MIN_ATTEMPTS || !give_up.has_passed()) => {}
                Err(ZkError::NoAuth)
                    if attempts < MIN_ATTEMPTS && self.sessions.log_in_again(&session).await => {}
                answer => return answer.unwrap_or_else(|error| Err(self.sessions.error(error))),
            }
        }
    }

    async fn renew(&self, fence: &FenceName, owner: &LockOwner) -> Result<Term, Error> {
        let key = (fence.clone(), *owner);
        if let Some(held) = self.held.get(&key) {
            return self.renew_held(&key, held).await.map(|lock| lock.term);
        }
        match self.holder(fence).await? {
            Some((holder, _)) if holder.is_owned_by(owner) => Err(Error::LeaseElsewhere {
                gateway: self.other_gateway(owner, &holder),
            }),
            _ => Err(Error::LeaseLost),
        }
    }

    async fn release(&self, fence: &FenceName, owner: &LockOwner) -> Result<bool, Error> {
        let key = (fence.clone(), *owner);
        let (session, path) = match self.held.get(&key) {
            Some(held) => (held.session, held.path),
            None => match self.holder(fence).await? {
                Some((holder, _)) if holder.is_owned_by(owner) => {
                    (self.sessions.get(STATUS_TTL).await?, holder.path)
                }
                _ => return Ok(false),
            },
        };
        let was_held = session
            .delete(&path)
            .await
            .map_err(|error| self.sessions.error(error))?;
        self.held.remove(&key, &path);
        Ok(was_held)
    }

    async fn is_external_lock(&self, fence: &FenceName, number: i64) -> Result<bool, Error> {
        let holder = self.holder(fence).await?;
        Ok(holder.is_some_and(|(holder, _)| holder.czxid == number && holder.data.is_none()))
    }
}

#[async_trait]
impl LockServiceAdmin for ZookeeperLocks {
    async fn servers(&self) -> Vec<Server> {
        join_all(self.sessions.address.servers.iter().map(async |address| {
            let status = timeout(
                SERVER_STATUS_TIMEOUT,
                read_server_status(address, self.sessions.tls.as_ref()),
            )
            .await;
            let status = status.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            let unavailable = |error: io::Error| Error::LockServiceUnavailable {
                service: format!("zookeeper at {address}"),
                detail: error.to_string(),
            };
            let mut facts = status
                .map(|status| parse_server_status(&status))
                .map_err(unavailable);
            if let Ok(facts) = &mut facts
                && let Ok(Ok(longest)) = timeout(SERVER_STATUS_TIMEOUT, self.sessions.longest(address)).await
            {
                let longest = humantime::format_duration(longest).to_string();
                facts.settings.insert(LONGEST_SESSION, longest);
            }
            Server::new(address, facts)
        }))
        .await
    }

    async fn force_release(&self, fence: &FenceName, database: &DatabaseId) -> Result<(), Error> {
        let Some((holder, _)) = self.holder(fence).await? else {
            return Ok(());
        };
        match &holder.data {
            None => Err(Error::ExternalLock(fence.clone())),
            Some(data) if data.database.differs_from(database) => {
                keep_lock_of_other_database(fence, &data.label)
            }
            Some(_) => {
                let deleted = self.sessions.get(STATUS_TTL).await?.delete(&holder.path).await;
                deleted.map(drop).map_err(|error| self.sessions.error(error))
            }
        }
    }

    async fn status(&self, fence: &FenceName) -> Result<LockStatus, Error> {
        let (holder, waiting) = self.holder(fence).await?.unzip();
        Ok(LockStatus {
            holder: holder.map(|holder| self.describe(fence, &holder)),
            waiting: Some(waiting.unwrap_or(0) as u64),
        })
    }
}

type LockKey = (FenceName, LockOwner);

/// The locks that this process holds. Clones share them.
#[derive(Debug, Clone, Default)]
struct HeldLocks(Arc<Mutex<HashMap<LockKey, HeldLock>>>);

#[derive(Debug, Clone)]
struct HeldLock {
    session: Session,
    path: String,
    lock: Lock,
    /// The task that deletes the znode when the lock has expired.
    _expiry: Arc<AbortOnDropHandle<()>>,
}

impl HeldLocks {
    /// Adds a lock. It expires at its deadline, unless it is renewed or removed.
    fn insert(&self, key: LockKey, session: &Session, path: String, lock: Lock) {
        // Locked first: the task ends if it does not find the lock.
        let mut locks = self.0.lock();
        let expiry = self.clone().expire(key.clone(), session.clone(), path.clone());
        // The session's runtime, since another one may end earlier.
        let _expiry = Arc::new(AbortOnDropHandle::new(session.runtime.spawn(expiry)));
        locks.insert(
            key,
            HeldLock {
                session: session.clone(),
                path,
                lock,
                _expiry,
            },
        );
    }

    async fn expire(self, key: LockKey, session: Session, path: String) {
        loop {
            let remaining = match self.get(&key) {
                Some(held) => held.lock.term.deadline.remaining(),
                None => return,
            };
            if remaining.is_zero() {
                break;
            }
            tokio::time::sleep(remaining).await;
        }
        tracing::debug!(fence = %key.0, "lock expired: not renewed before its deadline");
        session.delete_with_retries(&key.0, &path).await;
        self.remove(&key, &path);
    }

    /// Returns a lock, also if it has expired and its znode is being deleted.
    fn get(&self, key: &LockKey) -> Option<HeldLock> {
        self.0.lock().get(key).cloned()
    }

    /// Extends a lock by its TTL from `sent`, unless it has expired or was removed.
    fn extend(&self, key: &LockKey, path: &str, sent: Moment) -> Option<Lock> {
        let mut locks = self.0.lock();
        let held = locks
            .get_mut(key)
            .filter(|held| held.path == path && !held.lock.term.deadline.has_passed())?;
        held.lock.term = Term::new(sent, held.lock.term.ttl);
        Some(held.lock)
    }

    fn remove(&self, key: &LockKey, path: &str) {
        let mut locks = self.0.lock();
        // A later lock of the same owner has another path.
        if locks.get(key).is_some_and(|held| held.path == path) {
            locks.remove(key);
        }
    }
}

/// Asks a server for its status, with the command `srvr`.
async fn read_server_status(server: &str, tls: Option<&ZookeeperTls>) -> io::Result<String> {
    async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<String> {
        stream.write_all(b"srvr").await?;
        let mut status = String::new();
        stream.read_to_string(&mut status).await?;
        Ok(status)
    }

    let (host, port) = host_and_port(server).ok_or(io::ErrorKind::InvalidInput)?;
    let host = host.trim_matches(['[', ']']);
    let stream = TcpStream::connect((host, port.unwrap_or(2181))).await?;
    match tls {
        None => ask(stream).await,
        Some(tls) => ask(tls.connect(host, stream).await?).await,
    }
}

/// Parses the answer to `srvr`. It has none of the fields if the server's configuration does not allow the command.
fn parse_server_status(status: &str) -> Facts {
    let field = |name: &str| {
        let mut fields = status.lines().filter_map(|line| line.split_once(": "));
        fields.find(|field| field.0 == name).map(|field| field.1.trim())
    };
    let mut facts = Facts {
        // `3.8.0-<commit>, built on ...`
        version: field("Zookeeper version")
            .and_then(|version| Some(version.split(['-', ',', ' ']).next()?.to_owned())),
        ..Facts::default()
    };
    if let Some(mode) = field("Mode") {
        facts.settings.insert("mode", mode.to_owned());
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_status_has_version_and_mode() {
        let facts = parse_server_status(
            "Zookeeper version: 3.8.0-${mvngit.commit.id}, built on 2022-02-25 08:49 UTC\n\
             Latency min/avg/max: 0/0.0/0\nReceived: 1\nZxid: 0x10000001f\nMode: standalone\nNode count: 5\n",
        );
        assert_eq!(facts.version.as_deref(), Some("3.8.0"));
        assert_eq!(facts.setting("mode"), Some("standalone"));
        let refused = parse_server_status("srvr is not executed because it is not in the whitelist.\n");
        assert_eq!(refused.version, None);
    }
}
