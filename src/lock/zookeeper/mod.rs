//! Locks in ZooKeeper.
//!
//! Clients queue up for a lock: each creates an ephemeral sequential znode,
//! `<prefix>/<fence>/_c_<uuid>-lock-0000000001`. The owner of the first znode holds the lock. Each other
//! client waits until the znode before its own is deleted. Curator's `InterProcessMutex` has the same layout,
//! so its locks and fencegate's exclude each other. So does kazoo's `Lock`, if you configure it with the
//! pattern `-lock-`.
//!
//! The number of a lock is the `czxid` of its znode. The sequence at the end of the name is unsuitable: it
//! has only 32 bits, and restarts when the server has deleted the znode of an unused queue. Once the sequence
//! has overflowed, the locks' numbers also decide the order of the queue.
//!
//! A znode exists until it is deleted, or until the session that created it expires. Locks share sessions, so
//! this process itself deletes the znode of a lock that was not renewed in time. If the process dies, the
//! session expires after its timeout, which is at least the TTL.
//!
//! Any process can renew a lock. If the znode belongs to another process, the renewal *adopts* it: one
//! transaction replaces it with a znode in this process's session. The new znode has
//!
//! - the same sequence, so it is still first in the queue;
//! - the lock's number in its data, because its own `czxid` is higher;
//! - a new UUID, so the former process cannot delete it, however late its request arrives.
//!
//! A missing znode therefore does not prove that its lock has ended. Only the queue does.

mod connector;
mod held;
mod overlapping_reads;
mod session;
mod sessions;
#[cfg_attr(not(feature = "zookeeper-tls"), path = "no_tls.rs")]
mod tls;
mod url;

use std::{
    io,
    sync::{Arc, Once},
    time::Duration,
};

use async_trait::async_trait;
use futures::{
    FutureExt,
    future::{join, join_all},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use zookeeper_client::Error as ZkError;

pub use self::url::ZookeeperUrl;
use self::{
    connector::SessionConnector,
    held::{HeldLock, HeldLocks, LockKey, Proof},
    session::{Contender, STALLED, Session, ZnodeData, new_name_prefix},
    sessions::Sessions,
    tls::ZookeeperTls,
};
use super::{
    Attempt, Facts, Lock, LockHolder, LockRequest, LockService, LockServiceAdmin, LockStatus, Poll,
    RequestTimeout, Server, Term, keep_lock_of_other_database, slow_servers::in_time,
};
use crate::{
    database::DatabaseId,
    error::Error,
    lock::service_url::host_and_port,
    net::server_url::UrlSource,
    runtime::{background_release, clock::Moment},
    types::{name::FenceName, token::LockOwner},
};

/// The minimum number of attempts for a request that keeps losing its znode, even if its wait has timed out.
const MIN_ATTEMPTS: u32 = 3;

/// The name of the server setting that limits the timeout of a session.
const LONGEST_SESSION: &str = "maxSessionTimeout";

/// The lock service in a ZooKeeper ensemble.
#[derive(Debug)]
pub struct ZookeeperLocks {
    connector: Arc<SessionConnector>,
    sessions: Arc<Sessions>,
    held: HeldLocks,
    warning_of_short_sessions: Once,
}

impl ZookeeperLocks {
    /// Returns the lock service at `zookeeper://user:password@a:2181,b:2181/prefix`, or with TLS at
    /// `zookeepers://a:2281,b:2281/prefix?ca=FILE&cert=FILE&key=FILE`. Does not connect yet.
    ///
    /// # Errors
    /// Returns [`Error::LockServiceUrl`] if the URL is invalid, or a certificate file cannot be used.
    pub fn new(url: impl Into<UrlSource>) -> Result<Self, Error> {
        let connector = Arc::new(SessionConnector::new(url.into())?);
        Ok(Self {
            sessions: Sessions::new(connector.clone()),
            connector,
            held: HeldLocks::default(),
            warning_of_short_sessions: Once::new(),
        })
    }

    /// Joins the queue of a lock, and waits for the lock. The outer error comes from ZooKeeper, and may be
    /// retried. The inner error, such as [`Error::Held`], is final.
    async fn queue_up(
        &self,
        session: &Session,
        request: &LockRequest,
        give_up: Moment,
        attempt: &Attempt,
    ) -> Result<Result<Lock, Error>, ZkError> {
        let timeout = attempt.request_timeout;
        let queue = &self.connector.address.queue_path(&request.fence);
        if request.wait.is_zero()
            && let Some((holder, _)) = session.unless_stalled(session.holder(queue, timeout)).await?
        {
            return self.adopt_or_refuse(session, request, &holder, timeout).await;
        }
        let name_prefix = new_name_prefix();
        let path_prefix = format!("{queue}/{name_prefix}");
        let delete_on_drop = {
            let (session, fence, path_prefix) = (session.clone(), request.fence.clone(), path_prefix.clone());
            background_release::UndoGuard::new(async move {
                session.delete_with_retries(&fence, &path_prefix).await
            })
        };
        let data = ZnodeData::new(request);
        let mut sent = Moment::now();
        // Pipeline both requests. The server handles them in this order, so the listed queue contains the new
        // znode.
        let joined = join(
            session.create(&path_prefix, &data, timeout),
            session.queue(queue, timeout),
        );
        let (created, names) = session.unless_stalled(joined.map(Ok)).await?;
        // No znode was created. The cleanup would also be denied access, and would retry for ever.
        if created == Err(ZkError::NoAuth) {
            delete_on_drop.disarm();
            return Err(ZkError::NoAuth);
        }
        if created == Err(ZkError::NoNode) {
            delete_on_drop.disarm();
            let prefix = &self.connector.address.prefix;
            session
                .unless_stalled(session.create_queue(prefix, queue, timeout))
                .await?;
            return Err(ZkError::NoNode);
        }
        let (mut number, mut names) = (created?, names?);
        // Only a response in the znode's own session proves that the znode lasts for another TTL.
        let mut is_session_confirmed = true;
        loop {
            let place = names.iter().position(|name| name.starts_with(&name_prefix));
            // The znode is gone if the session ended, an administrator deleted it, or a repeated request
            // adopted it.
            let place = place.ok_or(ZkError::NoNode)?;
            let path = format!("{queue}/{}", names[place]);
            if place == 0 && is_session_confirmed {
                if number.is_none() {
                    number = session
                        .read(path.clone(), timeout)
                        .await?
                        .map(|znode| znode.number());
                }
                let term = Term::new(sent, self.granted_ttl(request.ttl, session));
                let lock = Lock { number, term };
                let key = (request.fence.clone(), request.owner);
                self.held.insert(key, session, path, lock);
                delete_on_drop.disarm();
                return Ok(Ok(lock));
            }
            if place == 0 {
                // The znode is first, but only a stand-in has confirmed that. A renewal adopts the znode into
                // the stand-in.
                let renewal =
                    Box::pin(self.renew_lock(&request.fence, &request.owner, Proof::NewRead, timeout));
                return match renewal.await {
                    Err(Error::LeaseLost) => Err(ZkError::NoNode),
                    renewed => Ok(renewed.inspect(|_| delete_on_drop.disarm())),
                };
            }
            let first = &format!("{queue}/{}", names[0]);
            let read_first = |via: Session| async move { via.read(first.clone(), timeout).await };
            if let Some(holder) = session.with_failover(read_first).await?
                && (give_up.has_passed() || holder.data_of(&request.owner).is_some())
            {
                // Delete the znode now. If that were left to the background, the caller's next attempt would
                // queue behind it.
                if self.delete(session, &path, timeout).await.is_ok() {
                    delete_on_drop.disarm();
                }
                return self.adopt_or_refuse(session, request, &holder, timeout).await;
            }
            let predecessor = &format!("{queue}/{}", names[place - 1]);
            let wait = |via: Session| async move {
                via.wait_until_deleted(predecessor, give_up.remaining(), attempt)
                    .await
            };
            // Also stop waiting if this session expires. That deletes the waiter's own znode, which a watch
            // in a stand-in would not notice.
            tokio::select! {
                waited = session.with_failover(wait) => waited?,
                () = session.ended() => return Err(ZkError::SessionExpired),
            }
            if let Err(overloaded) = attempt.acquire_permit().await {
                return Ok(Err(overloaded));
            }
            sent = Moment::now();
            let list = |via: Session| async move {
                via.queue(queue, timeout)
                    .await
                    .map(|names| (names, via.is(session)))
            };
            (names, is_session_confirmed) = session.with_failover(list).await?;
        }
    }

    /// Limits a TTL to the session's timeout, because a lock cannot outlast its session.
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

    /// Handles a request for a lock that is held: adopts the lock if it has the same owner, and otherwise
    /// returns [`Error::Held`]. The owner is the same if the caller has already sent this request to another
    /// process.
    async fn adopt_or_refuse(
        &self,
        session: &Session,
        request: &LockRequest,
        holder: &Contender,
        timeout: RequestTimeout,
    ) -> Result<Result<Lock, Error>, ZkError> {
        let fence = request.fence.clone();
        if let Some(data) = holder.data_of(&request.owner) {
            return self
                .adopt(session, (fence, request.owner), holder, data, timeout)
                .await
                .map(Ok);
        }
        let holder = Some(Box::new(self.describe(&fence, holder)));
        Ok(Err(Error::Held { fence, holder }))
    }

    /// Moves a lock into a session of this process, and renews it. Returns [`ZkError::NoNode`] if the
    /// holder's znode is gone.
    async fn adopt(
        &self,
        session: &Session,
        key: LockKey,
        holder: &Contender,
        data: &ZnodeData,
        timeout: RequestTimeout,
    ) -> Result<Lock, ZkError> {
        let sent = Moment::now();
        let number = Some(holder.number());
        let term = Term::new(sent, self.granted_ttl(data.ttl(), session));
        let path = holder.replacement_path();
        let data = ZnodeData {
            number,
            ..data.clone()
        };
        let lock = Lock { number, term };
        let response = session.replace(&holder.path, &path, &data, timeout)?;
        // The new znode must also expire if the response is lost, or the caller goes away.
        let check = self
            .held
            .clone()
            .insert_if_adopted(key.clone(), session.clone(), path.clone(), lock);
        let check_on_drop = background_release::UndoGuard::new(check);
        session.unless_stalled(response).await?;
        check_on_drop.disarm();
        self.held.insert_adopted(key, session, path, lock);
        Ok(lock)
    }

    fn describe(&self, fence: &FenceName, holder: &Contender) -> LockHolder {
        let data = holder.data.as_ref();
        let held = data.and_then(|data| self.held.get(&(fence.clone(), data.owner.parse().ok()?)));
        LockHolder {
            number: Some(holder.number()),
            label: data.map(|data| data.label.clone()).unwrap_or_default(),
            // If another process holds the lock, only that one knows when it was renewed.
            expires_in: held
                .filter(|held| held.path == holder.path)
                .map(|held| held.deadline().remaining())
                .or_else(|| data.filter(|_| holder.is_ephemeral).map(ZnodeData::ttl)),
            is_external: data.is_none(),
        }
    }

    /// Returns the holder of a lock, and the number of waiting clients.
    async fn holder(
        &self,
        fence: &FenceName,
        timeout: RequestTimeout,
    ) -> Result<Option<(Contender, usize)>, Error> {
        let queue = &self.connector.address.queue_path(fence);
        let read = |via: Session| async move { via.holder(queue, timeout).await };
        let session = self.sessions.for_status(timeout).await?;
        let login = session.login();
        let holder = match session.with_failover(read).await {
            Err(_) if session.is_over() => read(self.sessions.for_status(timeout).await?).await,
            Err(ZkError::NoAuth) if self.sessions.log_in_again(&session, &login, timeout).await => {
                read(session).await
            }
            holder => holder,
        };
        holder.map_err(|error| self.sessions.error(error, timeout))
    }

    /// Renews a lock, and adopts it unless its znode is in a working session of this process.
    async fn renew_lock(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        proof: Proof,
        timeout: RequestTimeout,
    ) -> Result<Lock, Error> {
        let key = (fence.clone(), *owner);
        let mut attempts = 0;
        loop {
            attempts += 1;
            if let Some(lock) = self.renew_held(&key, proof, timeout).await? {
                return Ok(lock);
            }
            let (holder, _) = self.holder(fence, timeout).await?.ok_or(Error::LeaseLost)?;
            let data = holder.data_of(owner).ok_or(Error::LeaseLost)?;
            let queue = self.connector.address.queue_path(fence);
            let session = self.sessions.for_lock(&queue, data.ttl(), timeout).await?;
            let login = session.login();
            match self.adopt(&session, key.clone(), &holder, data, timeout).await {
                Ok(lock) => return Ok(lock),
                // Another renewal has adopted the lock first, or the lock has ended.
                Err(ZkError::NoNode) => {}
                Err(error) if error == STALLED => {}
                Err(ZkError::NoAuth)
                    if attempts < MIN_ATTEMPTS
                        && self.sessions.log_in_again(&session, &login, timeout).await => {}
                Err(error) => return Err(self.sessions.error(error, timeout)),
            }
        }
    }

    /// Renews a lock whose znode is in a session of this process. Returns `None` if there is no such znode,
    /// or if a stand-in has to adopt it.
    async fn renew_held(
        &self,
        key: &LockKey,
        proof: Proof,
        timeout: RequestTimeout,
    ) -> Result<Option<Lock>, Error> {
        let Some(held) = self.held.get(key) else {
            return Ok(None);
        };
        match held.confirm(proof, timeout).await {
            Ok(Some(sent)) => match held.extend(sent) {
                Some(lock) => return Ok(Some(lock)),
                // The znode has expired. Another process may have adopted the lock since the read, though.
                None => self.delete_held(&held, timeout).await.map(drop)?,
            },
            Err(error) if error == STALLED => {
                if held.deadline().has_passed() {
                    self.delete_held(&held, timeout).await?;
                }
            }
            Err(error) if !held.session.is_over() => return Err(self.sessions.error(error, timeout)),
            Ok(None) | Err(_) => self.held.forget(&held),
        }
        Ok(None)
    }

    /// Deletes a znode through a session or its stand-in. Returns `false` if it did not exist any more.
    async fn delete(&self, session: &Session, path: &str, timeout: RequestTimeout) -> Result<bool, Error> {
        match session
            .with_failover(|via| async move { via.delete(path, timeout).await })
            .await
        {
            Err(_) if session.is_over() => Ok(false),
            deleted => deleted.map_err(|error| self.sessions.error(error, timeout)),
        }
    }

    /// Deletes a znode of this process. Returns `false` if it did not exist any more.
    async fn delete_held(&self, held: &HeldLock, timeout: RequestTimeout) -> Result<bool, Error> {
        let was_held = self.delete(&held.session, &held.path, timeout).await?;
        self.held.forget(held);
        Ok(was_held)
    }

    /// Joins the queue of a lock, and joins it again if the request loses its znode.
    async fn queue_up_with_retries(
        &self,
        request: &LockRequest,
        give_up: Moment,
        attempt: &Attempt,
    ) -> Result<Lock, Error> {
        let timeout = attempt.request_timeout;
        let queue = self.connector.address.queue_path(&request.fence);
        let mut attempts = 0;
        let mut pauses = Poll::pauses();
        loop {
            if attempts >= MIN_ATTEMPTS {
                request.poll.pause(pauses.next_pause(), attempt).await;
            }
            attempts += 1;
            attempt.acquire_permit().await?;
            let session = self.sessions.for_lock(&queue, request.ttl, timeout).await?;
            let login = session.login();
            match self.queue_up(&session, request, give_up, attempt).await {
                Err(error) if error == STALLED => attempts -= 1,
                // The queue did not exist yet, or the request lost its znode.
                Err(error)
                    if (error == ZkError::NoNode || session.is_over())
                        && (attempts < MIN_ATTEMPTS || !give_up.has_passed()) => {}
                Err(ZkError::NoAuth)
                    if attempts < MIN_ATTEMPTS
                        && self.sessions.log_in_again(&session, &login, timeout).await => {}
                answer => return answer.unwrap_or_else(|error| Err(self.sessions.error(error, timeout))),
            }
        }
    }

    /// Deletes the holder's znode if it `matches`, and returns whether it did. Tries again if another process
    /// adopts the lock in between.
    async fn delete_holder(
        &self,
        fence: &FenceName,
        timeout: RequestTimeout,
        matches: impl Fn(&Contender) -> bool,
    ) -> Result<bool, Error> {
        while let Some((holder, _)) = self.holder(fence, timeout).await?
            && matches(&holder)
        {
            if self
                .delete(&self.sessions.for_status(timeout).await?, &holder.path, timeout)
                .await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[async_trait]
impl LockService for ZookeeperLocks {
    fn name(&self) -> &'static str {
        "zookeeper"
    }

    async fn acquire(&self, request: &LockRequest, attempt: &Attempt) -> Result<Lock, Error> {
        let give_up = Moment::now() + request.wait;
        let key = (request.fence.clone(), request.owner);
        let timeout = attempt.request_timeout;
        let lock = match self.renew_held(&key, Proof::NewRead, timeout).await? {
            Some(lock) => lock,
            None => self.queue_up_with_retries(request, give_up, attempt).await?,
        };
        self.held.set_request(&key, request.id);
        Ok(lock)
    }

    async fn renew(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<Term, Error> {
        Ok(self.renew_lock(fence, owner, Proof::NewRead, timeout).await?.term)
    }

    async fn keep_alive(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<Term, Error> {
        let renewal = self.renew_lock(fence, owner, Proof::NextResponse, timeout);
        Ok(renewal.await?.term)
    }

    async fn release(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<bool, Error> {
        if let Some(held) = self.held.get(&(fence.clone(), *owner))
            && self.delete_held(&held, timeout).await?
        {
            return Ok(true);
        }
        self.delete_holder(fence, timeout, |holder| holder.data_of(owner).is_some())
            .await
    }

    async fn abandon(&self, request: &LockRequest, timeout: RequestTimeout) -> Result<(), Error> {
        match self.held.get(&(request.fence.clone(), request.owner)) {
            Some(held) if held.request == Some(request.id) => {
                self.delete_held(&held, timeout).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Probes all sessions. Each session queues its requests separately, so a probe of only one could miss a
    /// backlog.
    async fn probe(&self, _: &FenceName) -> bool {
        let sessions = self.sessions.all().await;
        let sync = |via: Session| async move { via.sync(RequestTimeout::DEFAULT).await };
        let results = join_all(sessions.iter().map(|session| session.with_failover(sync))).await;
        results.is_empty() || results.iter().any(Result::is_ok)
    }

    async fn is_external_lock(
        &self,
        fence: &FenceName,
        number: i64,
        timeout: RequestTimeout,
    ) -> Result<bool, Error> {
        let holder = self.holder(fence, timeout).await?;
        Ok(holder.is_some_and(|(holder, _)| holder.number() == number && holder.data.is_none()))
    }
}

#[async_trait]
impl LockServiceAdmin for ZookeeperLocks {
    async fn servers(&self) -> Vec<Server> {
        join_all(self.connector.address.servers.iter().map(async |address| {
            let timeout = RequestTimeout::DEFAULT;
            let status = in_time(timeout, read_server_status(address, self.connector.tls.as_ref()))
                .await
                .flatten();
            let unavailable = |error: io::Error| Error::LockServiceUnavailable {
                service: format!("zookeeper at {address}"),
                detail: self.connector.explain(error),
            };
            let mut facts = status.map_err(unavailable);
            if let Ok(facts) = &mut facts
                && let Ok(Ok(longest)) = in_time(timeout, self.connector.longest_session(address)).await
            {
                let longest = humantime::format_duration(longest).to_string();
                facts.settings.insert(LONGEST_SESSION, longest);
            }
            Server::new(address, facts)
        }))
        .await
    }

    fn last_failure(&self, start: Moment) -> Option<String> {
        self.sessions.last_failure.since(start)
    }

    async fn force_release(&self, fence: &FenceName, database: &DatabaseId) -> Result<(), Error> {
        let timeout = RequestTimeout::DEFAULT;
        let Some((holder, _)) = self.holder(fence, timeout).await? else {
            return Ok(());
        };
        match &holder.data {
            None => Err(Error::ExternalLock(fence.clone())),
            Some(data) if data.database.differs_from(database) => {
                keep_lock_of_other_database(fence, &data.label)
            }
            Some(_) => {
                let is_same_lock = |current: &Contender| current.number() == holder.number();
                self.delete_holder(fence, timeout, is_same_lock).await.map(drop)
            }
        }
    }

    async fn holder_database(&self, fence: &FenceName) -> Result<DatabaseId, Error> {
        let holder = self.holder(fence, RequestTimeout::DEFAULT).await?;
        let data = holder.and_then(|(holder, _)| holder.data);
        Ok(data.map(|data| data.database).unwrap_or_default())
    }

    async fn status(&self, fence: &FenceName, timeout: RequestTimeout) -> Result<LockStatus, Error> {
        let (holder, waiting) = self.holder(fence, timeout).await?.unzip();
        Ok(LockStatus {
            holder: holder.map(|holder| self.describe(fence, &holder)),
            waiting: Some(waiting.unwrap_or(0) as u64),
        })
    }
}

/// Reads a server's status with the command `srvr`.
async fn read_server_status(server: &str, tls: Option<&ZookeeperTls>) -> io::Result<Facts> {
    async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<String> {
        stream.write_all(b"srvr").await?;
        let mut status = String::new();
        stream.read_to_string(&mut status).await?;
        Ok(status)
    }

    let (host, port) = host_and_port(server).ok_or(io::ErrorKind::InvalidInput)?;
    let host = host.trim_matches(['[', ']']);
    let stream = TcpStream::connect((host, port.unwrap_or(2181))).await?;
    let peer = stream.peer_addr()?;
    let status = match tls {
        None => ask(stream).await?,
        Some(tls) => ask(tls.connect(host, stream).await?).await?,
    };
    let mut facts = parse_server_status(&status);
    facts.settings.insert("IP address and port", peer.to_string());
    Ok(facts)
}

/// Parses the response to `srvr`. It has none of the fields if the server's configuration does not allow the
/// command.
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
    } else if status.contains("not currently serving requests") {
        facts.settings.insert("mode", "not serving".to_owned());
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
        let cut_off = parse_server_status("This ZooKeeper instance is not currently serving requests\n");
        assert_eq!(cut_off.setting("mode"), Some("not serving"));
    }
}
