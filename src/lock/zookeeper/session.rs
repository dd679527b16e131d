//! ZooKeeper sessions, and the requests that this process sends in them.
//!
//! A session's timeout is fixed when it begins, and a server accepts 60 connections from one address by default.
//! So locks of similar TTLs share a session, as do all with a TTL above the longest session that the server allows.
//! Idle sessions are disconnected.

use std::{
    cmp::Reverse,
    collections::HashMap,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{join, pending, try_join_all},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    runtime::Handle,
    sync::Semaphore,
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;
use zookeeper_client::{Acl, Acls, Client, CreateMode, Error as ZkError, Permission, SessionState};

use super::{
    tls::ZookeeperTls,
    url::{ZookeeperUrl, url_error},
};
use crate::{
    background_release,
    clock::Moment,
    database::DatabaseId,
    error::Error,
    lock::{LockRequest, first_success::first_success},
    name::FenceName,
    server_url::UrlSource,
    token::LockOwner,
};

/// How long a request may take, reconnecting included.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long it may take to begin a session with TLS. A server that has just started loads its TLS code during
/// the first handshake, which takes many seconds on a busy machine.
const TLS_SESSION_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a server may be silent before the client tries another one.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Attempts to begin a session, and the time between them. During an election all servers refuse it. An
/// attempt can also wait for a server that hangs, several times in a row.
const SESSION_ATTEMPTS: usize = 5;
const SESSION_ATTEMPT_DELAY: Duration = Duration::from_secs(1);

/// Access to the znodes above the prefix of a login: other logins may create their prefixes there.
static SHARED_PARENT_ACLS: [Acl; 2] = [
    Acl::new_const(Permission::ALL, "auth", ""),
    Acl::new_const(Permission::CREATE, "world", "anyone"),
];

/// How long a new lock waits for a session to reconnect before it gets another session.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A shorter session could end while the machine is busy. By default servers allow none: it is two ticks.
const MIN_SESSION_TIMEOUT: Duration = Duration::from_secs(4);

/// Above every limit that a server is likely to have.
const LONGEST_SESSION: Duration = Duration::from_secs(7 * 24 * 3600);

/// How often the server's limit is read again while it shortens locks: an operator may have raised it.
const LIMIT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A session is idle if it has no lock, no waiter and no request. It is disconnected when it has not been
/// used for this long, or when more than so many are idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_SESSIONS: usize = 8;

/// Limit on the bytes of watched paths in a session. After a disconnect the client library registers all watches
/// again. Above 128 KiB it does so in two requests with the same id, takes the second answer for an error, and
/// the session ends.
const MAX_WATCHED_BYTES: usize = 96 * 1024;

/// How often a waiter without a watch checks the queue.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The sessions of this process in one ensemble, by the timeout that was asked for.
#[derive(Debug)]
pub(super) struct Sessions {
    pub(super) address: ZookeeperUrl,
    source: UrlSource,
    /// `None`: connections are not encrypted.
    pub(super) tls: Option<ZookeeperTls>,
    slots: Arc<SessionSlots>,
    /// The longest session that the server allows, once it has shortened one.
    limit: Mutex<Option<SessionLimit>>,
}

type SessionSlots = Mutex<HashMap<Duration, SessionSlot>>;

#[derive(Debug)]
struct SessionSlot {
    /// Locked while the session is being established, so that this happens once.
    session: Arc<tokio::sync::Mutex<Option<Session>>>,
    last_used: Instant,
}

#[derive(Debug)]
struct SessionLimit {
    longest: Duration,
    checked: Instant,
}

impl Sessions {
    /// Reads the certificates.
    pub(super) fn new(source: UrlSource) -> Result<Self, Error> {
        let address = ZookeeperUrl::parse(source.url())?;
        let tls = address.certificates.as_ref().map(ZookeeperTls::load).transpose();
        Ok(Self {
            tls: tls.map_err(|detail| url_error(&detail))?,
            address,
            source,
            slots: Arc::default(),
            limit: Mutex::default(),
        })
    }

    /// Returns a session that outlives locks of this TTL, as far as the server allows.
    pub(super) async fn get(&self, ttl: Duration) -> Result<Session, Error> {
        let ttl = self.shorten(ttl).await;
        let session_timeout = session_timeout(ttl);
        let slot = {
            let mut slots = self.slots.lock();
            let session = slots.remove(&session_timeout).map(|slot| slot.session);
            let slot = SessionSlot {
                session: session.unwrap_or_default(),
                last_used: Instant::now(),
            };
            slots.entry(session_timeout).or_insert(slot).session.clone()
        };
        let get = async {
            let mut slot = slot.lock().await;
            if let Some(session) = &*slot
                && session.timeout() >= ttl.min(self.known_limit())
                && session.is_connected().await
            {
                return Ok(session.clone());
            }
            close_idle(&self.slots);
            let session = self.begin_on_any_server(session_timeout).await?;
            if session.timeout() < ttl {
                self.set_limit(session.timeout());
            }
            tokio::spawn(close_idle_regularly(
                Arc::downgrade(&self.slots),
                Arc::downgrade(&session.runtime_probe),
            ));
            Ok(slot.insert(session).clone())
        };
        let limit = match self.tls {
            Some(_) => TLS_SESSION_TIMEOUT,
            None => REQUEST_TIMEOUT,
        };
        match timeout(limit, get).await {
            Ok(session) => session.map_err(|error| self.error(error)),
            Err(_) => Err(self.unavailable(no_answer(limit))),
        }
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
        if is_outdated
            && let Ok(Ok(longest)) =
                timeout(CONNECTION_TIMEOUT, self.longest(&self.address.connect_string())).await
        {
            self.set_limit(longest);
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

    async fn begin_on_any_server(&self, session_timeout: Duration) -> Result<Session, ZkError> {
        let servers = &self.address.connect_string();
        let attempts = (0..SESSION_ATTEMPTS).map(|attempt| async move {
            let repeats_handshake = attempt == 0 && self.tls.is_some();
            match self
                .begin_session(servers, session_timeout, repeats_handshake)
                .await
            {
                // Further attempts would fail in the same way.
                Err(ZkError::AuthFailed) => Ok(Err(ZkError::AuthFailed)),
                session => session.map(Ok),
            }
        });
        first_success(attempts.collect(), SESSION_ATTEMPT_DELAY).await?
    }

    /// With `repeats_handshake`, tries again for as long as the servers are slow. A refusal comes quickly.
    async fn begin_session(
        &self,
        servers: &str,
        session_timeout: Duration,
        repeats_handshake: bool,
    ) -> Result<Session, ZkError> {
        loop {
            let slow = Moment::now() + CONNECTION_TIMEOUT;
            match self.connect(servers, session_timeout).await {
                Err(error) if error != ZkError::AuthFailed && repeats_handshake && slow.has_passed() => {}
                session => return session,
            }
        }
    }

    async fn connect(&self, servers: &str, session_timeout: Duration) -> Result<Session, ZkError> {
        Session::connect(
            self.login().as_deref(),
            self.tls.as_ref(),
            servers,
            session_timeout,
        )
        .await
    }

    /// Returns the login that the URL's file has now.
    fn login(&self) -> Option<Vec<u8>> {
        let current = ZookeeperUrl::parse(&self.source.reread()).ok();
        let login = &current.as_ref().unwrap_or(&self.address).login;
        login.as_deref().map(<[u8]>::to_vec)
    }

    /// Adds the present login to a session that may have begun with an earlier one, and returns whether the
    /// session has it now. The session keeps its earlier login, and so the access to the znodes of its locks.
    pub(super) async fn log_in_again(&self, session: &Session) -> bool {
        let Some(login) = self.login() else {
            return false;
        };
        let is_known = session.login.lock().as_ref() == Some(&login);
        if !is_known {
            if session
                .request(|| session.client.auth("digest", &login))
                .await
                .is_err()
            {
                return false;
            }
            *session.login.lock() = Some(login);
        }
        true
    }

    /// Returns the longest session that one server allows.
    pub(super) async fn longest(&self, server: &str) -> Result<Duration, ZkError> {
        Ok(self.connect(server, LONGEST_SESSION).await?.timeout())
    }

    pub(super) fn error(&self, error: ZkError) -> Error {
        let detail = match error {
            ZkError::NoHosts => "no server accepts a connection".to_owned(),
            ZkError::Timeout => no_answer(REQUEST_TIMEOUT),
            ZkError::NoAuth => {
                "the login may not use its znodes: check user and password in the URL, and that \
                 the ACLs name its digest identity, not a SASL one"
                    .to_owned()
            }
            // The digest scheme accepts every password.
            ZkError::AuthFailed => {
                "the server requires another kind of login, such as SASL. fencegate logs in \
                 only with the digest scheme, and only if the URL has a user: allow that in \
                 enforce.auth.schemes, and turn off sessionRequireClientSASLAuth"
                    .to_owned()
            }
            error => error.to_string(),
        };
        self.unavailable(detail)
    }

    fn unavailable(&self, detail: String) -> Error {
        Error::LockServiceUnavailable {
            service: self.address.to_string(),
            detail,
        }
    }
}

impl SessionSlot {
    fn is_idle(&self) -> bool {
        // Each lock, waiter and request has a clone of its session.
        let is_unused = |session: &Session| Arc::strong_count(&session.runtime_probe) == 1;
        Arc::strong_count(&self.session) == 1
            && self
                .session
                .try_lock()
                .is_ok_and(|session| session.as_ref().is_none_or(is_unused))
    }
}

/// Disconnects idle sessions, except for the few that were used last.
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

fn no_answer(limit: Duration) -> String {
    format!("no answer within {} s", limit.as_secs())
}

/// A session. Clones share it. It times out after the last clone was dropped.
#[derive(Clone)]
pub(super) struct Session {
    client: Client,
    /// The login that was sent last.
    login: Arc<Mutex<Option<Vec<u8>>>>,
    acls: Acls<'static>,
    /// For the znodes above the prefix.
    parent_acls: Acls<'static>,
    /// Bytes of paths that may still be watched.
    free_watch_bytes: Arc<Semaphore>,
    /// The runtime that serves the connection, and a task that ends with it. The task renews the
    /// certificates.
    pub(super) runtime: Handle,
    runtime_probe: Arc<AbortOnDropHandle<()>>,
}

/// Shows no password.
impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("id", &self.client.session_id())
            .finish_non_exhaustive()
    }
}

/// A znode that queues up for a fence.
#[derive(Debug)]
pub(super) struct Contender {
    pub(super) path: String,
    /// Id of the transaction that created it.
    czxid: i64,
    /// `None` if a program created it that does not use fencegate.
    pub(super) data: Option<ZnodeData>,
}

impl Contender {
    /// Returns the number of its lock.
    pub(super) fn number(&self) -> i64 {
        self.data
            .as_ref()
            .and_then(|data| data.number)
            .unwrap_or(self.czxid)
    }

    /// Returns its data if it belongs to this owner.
    pub(super) fn data_of(&self, owner: &LockOwner) -> Option<&ZnodeData> {
        self.data.as_ref().filter(|data| data.owner == owner.to_string())
    }

    /// Returns an unused path with the same position in the queue.
    pub(super) fn replacement_path(&self) -> String {
        let (queue, name) = self.path.rsplit_once('/').unwrap_or_default();
        let sequence = sequence(name).expect("a queue has only names with a sequence");
        format!("{queue}/{}{sequence:010}", new_name_prefix())
    }
}

/// Returns the name of a new znode, up to its sequence. As in Curator's protected mode, a UUID identifies the
/// znode if the response to its creation is lost.
pub(super) fn new_name_prefix() -> String {
    format!("_c_{}-lock-", Uuid::new_v4())
}

/// The data of fencegate's znodes. Those of other programs are empty or, with Curator, contain an address.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ZnodeData {
    /// 64 hexadecimal digits.
    #[serde(rename = "fencegate_owner")]
    pub(super) owner: String,
    pub(super) label: String,
    pub(super) ttl_ms: u64,
    #[serde(default)]
    pub(super) database: DatabaseId,
    /// The `czxid` of the lock's first znode, if the lock has been adopted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) number: Option<i64>,
}

impl ZnodeData {
    pub(super) fn new(request: &LockRequest) -> Self {
        Self {
            owner: request.owner.to_string(),
            label: request.label.clone(),
            ttl_ms: request.ttl.as_millis() as u64,
            database: request.database.clone(),
            number: None,
        }
    }

    pub(super) fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms)
    }

    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("strings and numbers are always JSON")
    }
}

impl Session {
    async fn connect(
        login: Option<&[u8]>,
        tls: Option<&ZookeeperTls>,
        servers: &str,
        session_timeout: Duration,
    ) -> Result<Self, ZkError> {
        let mut connector = Client::connector()
            .with_session_timeout(session_timeout)
            .with_connection_timeout(CONNECTION_TIMEOUT)
            // Closing the session at exit would delete locks that another process can still adopt.
            .with_detached()
            .with_fail_eagerly();
        if let Some(login) = login {
            connector = connector.with_auth("digest", login);
        }
        let (client, background) = match tls {
            None => (connector.connect(servers).await?, pending().boxed()),
            Some(tls) => tls.connect_client(connector, servers).await?,
        };
        let (acls, parent_acls) = match login {
            Some(_) => (Acls::creator_all(), Acls::new(&SHARED_PARENT_ACLS)),
            None => (Acls::anyone_all(), Acls::anyone_all()),
        };
        let runtime = Handle::current();
        Ok(Self {
            client,
            login: Arc::new(Mutex::new(login.map(<[u8]>::to_vec))),
            acls,
            parent_acls,
            free_watch_bytes: Arc::new(Semaphore::new(MAX_WATCHED_BYTES)),
            runtime_probe: Arc::new(AbortOnDropHandle::new(runtime.spawn(background))),
            runtime,
        })
    }

    /// The timeout that the server granted.
    pub(super) fn timeout(&self) -> Duration {
        self.client.session_timeout()
    }

    /// Returns whether the session has ended, and all of its znodes with it.
    pub(super) fn is_over(&self) -> bool {
        self.client.state().is_terminated() || self.runtime_probe.is_finished()
    }

    /// Returns whether the session is connected, or is so again soon. A server that was restored from a backup
    /// refuses sessions that have seen later transactions, and accepts new ones.
    async fn is_connected(&self) -> bool {
        let mut states = self.client.state_watcher();
        let connected = async {
            while !self.is_over() && states.state() != SessionState::SyncConnected {
                states.changed().await;
            }
        };
        timeout(RECONNECT_TIMEOUT, connected).await.is_ok() && !self.is_over()
    }

    /// Sends a request, and repeats it if the connection breaks before the answer.
    async fn request<T, F>(&self, send: impl Fn() -> F) -> Result<T, ZkError>
    where
        F: Future<Output = Result<T, ZkError>>,
    {
        let answer = async {
            loop {
                match send().await {
                    // The next request waits until the client has reconnected.
                    Err(error) if is_disconnected(&error) => {}
                    answer => return answer,
                }
            }
        };
        timeout(REQUEST_TIMEOUT, answer)
            .await
            .unwrap_or(Err(ZkError::Timeout))
    }

    /// Creates a znode at the end of a queue, and returns its `czxid`; `None` if the connection broke before the
    /// answer.
    pub(super) async fn create(&self, path_prefix: &str, data: &ZnodeData) -> Result<Option<i64>, ZkError> {
        let data = data.to_json();
        let options = CreateMode::EphemeralSequential.with_acls(self.acls);
        let created = timeout(REQUEST_TIMEOUT, self.client.create(path_prefix, &data, &options)).await;
        match created.unwrap_or(Err(ZkError::Timeout)) {
            Ok((stat, _)) => Ok(Some(stat.czxid)),
            Err(error) if is_disconnected(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces a znode with one of this session, in one transaction. Sends the request at once, so that the
    /// server handles it before all later ones, and returns the future of the response.
    pub(super) fn replace<'a>(
        &'a self,
        old_path: &str,
        new_path: &str,
        data: &ZnodeData,
    ) -> Result<impl Future<Output = Result<(), ZkError>> + use<'a>, ZkError> {
        let mut transaction = self.client.new_multi_writer();
        transaction.add_create(
            new_path,
            &data.to_json(),
            &CreateMode::Ephemeral.with_acls(self.acls),
        )?;
        transaction.add_delete(old_path, None)?;
        let response = timeout(REQUEST_TIMEOUT, transaction.commit());
        Ok(async move {
            response.await.map_err(|_| ZkError::Timeout)??;
            Ok(())
        })
    }

    /// Creates the znode of a queue, and those above it. The server deletes each when it has been empty for a
    /// while.
    pub(super) async fn create_queue(&self, prefix: &str, queue: &str) -> Result<(), ZkError> {
        // From the bottom up: the server refuses to create even an existing znode where the login has no
        // rights.
        let mut missing = vec![queue];
        while let Some(&path) = missing.last() {
            let acls = match path.len() < prefix.len() {
                true => self.parent_acls,
                false => self.acls,
            };
            let options = CreateMode::Container.with_acls(acls);
            match self.request(|| self.client.create(path, &[], &options)).await {
                Ok(_) | Err(ZkError::NodeExists) => drop(missing.pop()),
                Err(ZkError::NoNode) => missing.push(path.rsplit_once('/').unwrap_or_default().0),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Reads after a sync with the leader. A server that was cut off from the leader still has the znodes of ended sessions.
    async fn synced<T, F>(&self, path: &str, read: impl Fn() -> F) -> Result<T, ZkError>
    where
        F: Future<Output = Result<T, ZkError>>,
    {
        self.request(|| async {
            let (synced, answer) = join(self.client.sync(path), read()).await;
            synced.and(answer)
        })
        .await
    }

    /// Returns the names of the znodes in a queue, the holder first.
    pub(super) async fn queue(&self, path: &str) -> Result<Vec<String>, ZkError> {
        loop {
            let names = match self.synced(path, || self.client.list_children(path)).await {
                Err(ZkError::NoNode) => return Ok(Vec::new()),
                names => in_order(names?),
            };
            if names.len() < 2 || !names.iter().any(|name| has_overflowed(name)) {
                return Ok(names);
            }
            let znodes = try_join_all(names.iter().map(|name| self.read(format!("{path}/{name}")))).await?;
            // A znode that is gone may have been adopted, and then is in the queue under another name.
            if let Some(znodes) = znodes.into_iter().collect::<Option<Vec<_>>>() {
                let mut queue: Vec<_> = znodes.iter().map(Contender::number).zip(names).collect();
                queue.sort_unstable();
                return Ok(queue.into_iter().map(|(_, name)| name).collect());
            }
        }
    }

    /// Returns the holder, the first znode in a queue, and the number of those behind it.
    pub(super) async fn holder(&self, queue: &str) -> Result<Option<(Contender, usize)>, ZkError> {
        loop {
            let names = self.queue(queue).await?;
            let Some(first) = names.first() else {
                return Ok(None);
            };
            // If the znode was deleted meanwhile, another one is the first.
            if let Some(holder) = self.read(format!("{queue}/{first}")).await? {
                return Ok(Some((holder, names.len() - 1)));
            }
        }
    }

    /// Reads a znode in a queue, if it exists.
    pub(super) async fn read(&self, path: String) -> Result<Option<Contender>, ZkError> {
        let (data, stat) = match self.synced(&path, || self.client.get_data(&path)).await {
            Err(ZkError::NoNode) => return Ok(None),
            read => read?,
        };
        let data = serde_json::from_slice(&data).ok();
        Ok(Some(Contender {
            path,
            czxid: stat.czxid,
            data,
        }))
    }

    /// Waits until a znode is deleted, at most for `limit`. May return earlier.
    pub(super) async fn wait_until_deleted(&self, path: &str, limit: Duration) -> Result<(), ZkError> {
        let Ok(_watched) = self.free_watch_bytes.try_acquire_many(path.len() as u32) else {
            tokio::time::sleep(POLL_INTERVAL.min(limit)).await;
            return Ok(());
        };
        match self.request(|| self.client.get_and_watch_data(path)).await {
            Ok((.., watch)) => drop(timeout(limit, watch.changed()).await),
            Err(ZkError::NoNode) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Deletes a znode. Returns `false` if it did not exist any more.
    pub(super) async fn delete(&self, path: &str) -> Result<bool, ZkError> {
        match self.request(|| self.client.delete(path, None)).await {
            Err(ZkError::NoNode) => Ok(false),
            Err(_) if self.is_over() => Ok(false),
            deleted => deleted.map(|()| true),
        }
    }

    /// Deletes the znode with this beginning of its path, if there is one. Retries until that is done or the session is
    /// over.
    pub(super) async fn delete_with_retries(&self, fence: &FenceName, path_prefix: &str) {
        let (queue, name) = path_prefix.rsplit_once('/').unwrap_or_default();
        let delete = || async {
            let names = match self.queue(queue).await {
                Err(_) if self.is_over() => return Ok(()),
                names => names?,
            };
            match names.iter().find(|found| found.starts_with(name)) {
                Some(found) => self.delete(&format!("{queue}/{found}")).await.map(drop),
                None => Ok(()),
            }
        };
        background_release::retry_until(fence, Moment::now() + Duration::MAX, delete).await;
    }
}

/// Returns the timeout of the session for locks of this TTL. If the process dies, they last for as long, so it is at most a quarter longer.
fn session_timeout(ttl: Duration) -> Duration {
    let ms = u64::try_from(ttl.max(MIN_SESSION_TIMEOUT).as_millis()).unwrap_or(u64::MAX / 2);
    // 2048, 2560, 3072, 3584, 4096, 5120 and so on: four steps for each power of two.
    Duration::from_millis(ms.next_multiple_of(ms.next_power_of_two() / 8))
}

/// Returns whether the connection broke, so that the server may or may not have handled the request.
fn is_disconnected(error: &ZkError) -> bool {
    // Errors of the operating system are `Custom`.
    matches!(error, ZkError::ConnectionLoss | ZkError::Custom(_))
}

/// Sorts the names that end with a sequence, and drops the others.
fn in_order(names: Vec<String>) -> Vec<String> {
    let mut queue: Vec<_> = names
        .into_iter()
        .filter_map(|name| Some((sequence(&name)?, name)))
        .collect();
    queue.sort_unstable();
    queue.into_iter().map(|(_, name)| name).collect()
}

/// Returns whether the sequence of a name says nothing about its position. After 2^31 znodes in a queue, the
/// server's counter stays at its maximum. Znodes that are created at the same moment get negative sequences.
fn has_overflowed(name: &str) -> bool {
    sequence(name).is_some_and(|sequence| sequence == i32::MAX || sequence < 0)
}

/// Parses the sequence that ZooKeeper appended to a name: at least ten characters, minus sign included.
fn sequence(name: &str) -> Option<i32> {
    let head = name.trim_end_matches(|character: char| character.is_ascii_digit());
    // All libraries end the name before the sequence with one of these, so a hyphen behind it is a minus sign.
    let has_minus_sign = head.ends_with("--") || head.ends_with("_-");
    let sequence = &name[head.len() - usize::from(has_minus_sign)..];
    if sequence.len() >= 10 {
        sequence.parse().ok()
    } else {
        None
    }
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

    const CURATOR_PREFIX: &str = "_c_0b6a2f0e-6d5c-4f5e-9f0e-0123456789ab-lock-";
    const KAZOO_PREFIX: &str = "f3b8c1d2e4a54b6f8a7c9d0e1f2a3b4c__lock__";

    /// Formats a name as the server does, with Java's `%010d`.
    fn name(prefix: &str, sequence: i32) -> String {
        format!("{prefix}{sequence:010}")
    }

    #[test]
    fn sequences_of_all_libraries_are_parsed() {
        for number in [
            0,
            1,
            999_999_999,
            i32::MAX,
            i32::MIN,
            -1_000_000_000,
            -999_999_999,
            -1,
        ] {
            for prefix in [CURATOR_PREFIX, KAZOO_PREFIX, "read-", "x_"] {
                assert_eq!(sequence(&name(prefix, number)), Some(number), "{prefix} {number}");
            }
        }
        assert_eq!(sequence("0000000007"), Some(7));
        assert_eq!(sequence("lock0000000007"), Some(7));
        for name in [
            "",
            "leases",
            "lock-000000007",
            "lock-9999999999",
            "lock-00000000x7",
            "ü000000007",
        ] {
            assert_eq!(sequence(name), None, "{name}");
        }
    }

    #[test]
    fn highest_and_negative_sequences_have_overflowed() {
        let sequences = [0, i32::MAX - 1, i32::MAX, i32::MIN, i32::MIN + 1];
        let overflowed = sequences.map(|sequence| has_overflowed(&name(CURATOR_PREFIX, sequence)));
        assert_eq!(overflowed, [false, false, true, true, true]);
    }
}
