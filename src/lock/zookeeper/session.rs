//! A ZooKeeper session, and the requests that this process sends in it.
//!
//! The client library leaves a silent server only after two fifths of the session's timeout, so a slow
//! ensemble keeps its sessions. Requests do not wait that long if another server works. Each session is
//! probed, and while it is silent, a new session that has connected meanwhile is its *stand-in*. The stand-in
//! reads and deletes for the silent session, and adopts its locks when they are renewed.
//!
//! A session is full at about 4,000 locks. A dead holder's lock ends with its session, whose timeout is
//! rounded up to at most 1.25 times the TTL, and is at least the server's `minSessionTimeout`. If a gateway
//! stops before such a lock has expired, that time starts again. A lease survives responses that take up to a
//! third of its TTL.
//!
//! Each fence has a container znode. The server deletes at most `znode.container.maxPerMinute` empty ones a
//! minute, by default 10,000. If a fence's first acquisition is abandoned, its znode may never have had a
//! child. Version 3.9 and older keep such a znode, unless `znode.container.maxNeverUsedIntervalMs` is set.

use std::{fmt, pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, join, pending, try_join_all},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;
use zookeeper_client::{Acl, Acls, Client, CreateMode, Error as ZkError, Permission};

use super::connector::SessionConnector;
use crate::{
    database::DatabaseId,
    lock::{
        Attempt, LockRequest, RequestTimeout,
        slow_servers::{find_faster_connection, in_time},
    },
    runtime::{background_release, clock::Moment},
    types::{name::FenceName, token::LockOwner},
};

/// The pause between two probes of a session, and how long a probe may take before a stand-in is sought.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_HEAD_START: Duration = Duration::from_millis(1500);

/// The error of a request that was abandoned because its session is silent, and has a stand-in.
pub(super) const STALLED: ZkError = ZkError::SessionMoved;

/// The ACLs of the znodes above the prefix, if the URL has a login. They let other logins create their own
/// prefixes there.
static SHARED_PARENT_ACLS: [Acl; 2] = [
    Acl::new_const(Permission::ALL, "auth", ""),
    Acl::new_const(Permission::CREATE, "world", "anyone"),
];

/// Limit on the bytes of the paths of a session's znodes. ZooKeeper logs the end of a session as one record
/// with all these paths. If that exceeds 2 MiB, no server can read its log any more (ZOOKEEPER-4306).
const MAX_ZNODE_BYTES: usize = 512 * 1024;

/// What a znode adds to that record, besides the path of its queue.
const ZNODE_NAME_BYTES: usize = 64;

/// Limit on the bytes of watched paths in a session. After a disconnect, the client library registers all
/// watches again. Above 128 KiB, it sends two requests with the same id, treats the second response as an
/// error, and loses the session.
const MAX_WATCHED_BYTES: usize = 96 * 1024;

/// How often a waiter without a watch checks the queue.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pause before a request is retried after a broken connection.
const RESEND_PAUSE: Duration = Duration::from_millis(10);

/// A session. Clones share it. It times out after the last clone was dropped.
#[derive(Clone)]
pub(super) struct Session {
    client: Client,
    /// The login that was accepted last.
    login: Arc<Mutex<Option<Vec<u8>>>>,
    acls: Acls<'static>,
    /// The ACLs of the znodes above the prefix.
    parent_acls: Acls<'static>,
    /// What is left of [`MAX_WATCHED_BYTES`].
    free_watch_bytes: Arc<Semaphore>,
    /// What is left of [`MAX_ZNODE_BYTES`]. The next field is the part that this value and its clones have
    /// reserved.
    free_znode_bytes: Arc<Semaphore>,
    _reservation: Option<Arc<OwnedSemaphorePermit>>,
    stand_in: watch::Receiver<Option<Session>>,
    /// The runtime that drives the connection. The next field is a task on that runtime, which reloads the
    /// certificates and probes the session. If the runtime shuts down, the task finishes too.
    pub(super) runtime: Handle,
    pub(super) runtime_probe: Arc<AbortOnDropHandle<()>>,
}

/// Shows no password.
impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("id", &self.client.session_id())
            .finish_non_exhaustive()
    }
}

/// A znode in the queue of a fence: the holder or a waiter.
#[derive(Debug)]
pub(super) struct Contender {
    pub(super) path: String,
    /// Id of the transaction that created it.
    czxid: i64,
    /// `None` for an external lock, whose client does not use fencegate.
    pub(super) data: Option<ZnodeData>,
    /// Whether it ends with a session. A znode that was copied from another ensemble never expires.
    pub(super) is_ephemeral: bool,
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
    /// Makes one attempt to begin a session.
    pub(super) async fn connect(
        connector: &Arc<SessionConnector>,
        session_timeout: Duration,
    ) -> Result<Self, ZkError> {
        let login = connector.login();
        let servers = connector.address.connect_string();
        let (client, certificate_renewal) = connector
            .connect(&servers, login.as_deref(), session_timeout)
            .await?;
        let (stand_ins, stand_in) = watch::channel(None);
        let probes = provide_stand_ins(client.clone(), connector.clone(), stand_ins);
        let background = join(certificate_renewal, probes).map(drop);
        let (acls, parent_acls) = match login {
            Some(_) => (Acls::creator_all(), Acls::new(&SHARED_PARENT_ACLS)),
            None => (Acls::anyone_all(), Acls::anyone_all()),
        };
        let runtime = Handle::current();
        Ok(Self {
            client,
            login: Arc::new(Mutex::new(login)),
            acls,
            parent_acls,
            free_watch_bytes: Arc::new(Semaphore::new(MAX_WATCHED_BYTES)),
            free_znode_bytes: Arc::new(Semaphore::new(MAX_ZNODE_BYTES)),
            _reservation: None,
            stand_in,
            runtime_probe: Arc::new(AbortOnDropHandle::new(runtime.spawn(background))),
            runtime,
        })
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        self.client.session_id() == other.client.session_id()
    }

    /// Returns the session timeout that the server granted.
    pub(super) fn timeout(&self) -> Duration {
        self.client.session_timeout()
    }

    /// Returns whether the session has ended, or the runtime that drives it has shut down. Its znodes may
    /// remain until the server expires the session.
    pub(super) fn is_over(&self) -> bool {
        self.client.state().is_terminated() || self.runtime_probe.is_finished()
    }

    /// Waits until the session has expired, or was closed.
    pub(super) async fn ended(&self) {
        let mut states = self.client.state_watcher();
        while !states.state().is_terminated() {
            states.changed().await;
        }
    }

    /// Returns a clone that may create one znode in this queue, or `None` if the session is full. The znode
    /// counts until that clone and its own clones are dropped.
    pub(super) fn reserve_znode(&self, queue: &str) -> Option<Self> {
        let bytes = (queue.len() + ZNODE_NAME_BYTES).min(MAX_ZNODE_BYTES);
        let reserved = self
            .free_znode_bytes
            .clone()
            .try_acquire_many_owned(bytes as u32)
            .ok()?;
        Some(Self {
            _reservation: Some(Arc::new(reserved)),
            ..self.clone()
        })
    }

    /// Waits until the session has a stand-in.
    async fn stand_in(&self) -> Self {
        let mut changes = self.stand_in.clone();
        let found = changes.wait_for(|session| session.as_ref().is_some_and(|session| !session.is_over()));
        let found = found.await.ok().and_then(|session| session.clone());
        match found {
            Some(session) => session,
            None => pending().await,
        }
    }

    /// Returns the session's stand-in if it has one, and otherwise the session itself.
    pub(super) fn or_stand_in(&self) -> Self {
        match &*self.stand_in.borrow() {
            Some(stand_in) if !stand_in.is_over() => stand_in.or_stand_in(),
            _ => self.clone(),
        }
    }

    /// Runs requests that only this session can send. Fails with [`STALLED`] as soon as it has a stand-in.
    pub(super) async fn unless_stalled<T>(
        &self,
        requests: impl Future<Output = Result<T, ZkError>>,
    ) -> Result<T, ZkError> {
        tokio::select! {
            biased;
            _ = self.stand_in() => Err(STALLED),
            result = requests => result,
        }
    }

    /// Runs requests that any session can send, and that are safe to repeat in a stand-in.
    pub(super) async fn with_failover<F: Future>(&self, requests: impl Fn(Self) -> F) -> F::Output {
        let mut session = self.clone();
        loop {
            session = tokio::select! {
                biased;
                stand_in = session.stand_in() => stand_in,
                result = requests(session.clone()) => return result,
            };
        }
    }

    /// Returns the login that was accepted last.
    pub(super) fn login(&self) -> Option<Vec<u8>> {
        self.login.lock().clone()
    }

    /// Adds a login, and returns whether the session has it now. The session keeps its earlier login, and so
    /// the access to the znodes of its locks.
    pub(super) async fn add_login(&self, login: Vec<u8>, timeout: RequestTimeout) -> bool {
        let is_known = self.login.lock().as_ref() == Some(&login);
        if !is_known {
            let auth = || self.client.auth("digest", &login);
            if self.request(timeout, auth).await.is_err() {
                return false;
            }
            *self.login.lock() = Some(login);
        }
        true
    }

    /// Sends an idempotent request, and retries after disconnects until the caller's timeout.
    async fn request<T, F>(&self, timeout: RequestTimeout, send: impl Fn() -> F) -> Result<T, ZkError>
    where
        F: Future<Output = Result<T, ZkError>>,
    {
        in_time(timeout, until_answered(send))
            .await
            .unwrap_or(Err(ZkError::Timeout))
    }

    /// Waits until the server has handled all earlier requests of this session.
    pub(super) async fn sync(&self, timeout: RequestTimeout) -> Result<(), ZkError> {
        self.request(timeout, || self.client.sync("/")).await
    }

    /// Creates a znode at the end of a queue, and returns its `czxid`. Returns `None` if the connection broke
    /// before the response, so that the znode may or may not exist.
    pub(super) async fn create(
        &self,
        path_prefix: &str,
        data: &ZnodeData,
        timeout: RequestTimeout,
    ) -> Result<Option<i64>, ZkError> {
        let data = data.to_json();
        let options = CreateMode::EphemeralSequential.with_acls(self.acls);
        let created = in_time(timeout, self.client.create(path_prefix, &data, &options)).await;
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
        timeout: RequestTimeout,
    ) -> Result<impl Future<Output = Result<(), ZkError>> + use<'a>, ZkError> {
        let mut transaction = self.client.new_multi_writer();
        transaction.add_create(
            new_path,
            &data.to_json(),
            &CreateMode::Ephemeral.with_acls(self.acls),
        )?;
        transaction.add_delete(old_path, None)?;
        let response = in_time(timeout, transaction.commit());
        Ok(async move {
            response.await.map_err(|_| ZkError::Timeout)??;
            Ok(())
        })
    }

    /// Creates the znode of a queue, and those above it. The server deletes each when it has been empty for a
    /// while.
    pub(super) async fn create_queue(
        &self,
        prefix: &str,
        queue: &str,
        timeout: RequestTimeout,
    ) -> Result<(), ZkError> {
        // Work from the bottom up. Where the login lacks the permission, the server rejects a create even if
        // the znode already exists.
        let mut missing = vec![queue];
        while let Some(&path) = missing.last() {
            let acls = if path.len() < prefix.len() {
                self.parent_acls
            } else {
                self.acls
            };
            let options = CreateMode::Container.with_acls(acls);
            match self
                .request(timeout, || self.client.create(path, &[], &options))
                .await
            {
                Ok(_) | Err(ZkError::NodeExists) => drop(missing.pop()),
                Err(ZkError::NoNode) => missing.push(path.rsplit_once('/').unwrap_or_default().0),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Syncs with the leader, and then reads. Without the sync, a server that is cut off from the leader
    /// would still return the znodes of expired sessions.
    async fn synced<T, F>(
        &self,
        path: &str,
        timeout: RequestTimeout,
        read: impl Fn() -> F,
    ) -> Result<T, ZkError>
    where
        F: Future<Output = Result<T, ZkError>>,
    {
        self.request(timeout, || async {
            let (synced, answer) = join(self.client.sync(path), read()).await;
            synced.and(answer)
        })
        .await
    }

    /// Returns the names of the znodes in a queue, the holder first.
    pub(super) async fn queue(&self, path: &str, timeout: RequestTimeout) -> Result<Vec<String>, ZkError> {
        loop {
            let names = match self
                .synced(path, timeout, || self.client.list_children(path))
                .await
            {
                Err(ZkError::NoNode) => return Ok(Vec::new()),
                names => in_order(names?),
            };
            if names.len() < 2 || !names.iter().any(|name| has_overflowed(name)) {
                return Ok(names);
            }
            let znodes = try_join_all(
                names
                    .iter()
                    .map(|name| self.read(format!("{path}/{name}"), timeout)),
            )
            .await?;
            // A znode that is gone may have been adopted, and then is in the queue under another name.
            if let Some(znodes) = znodes.into_iter().collect::<Option<Vec<_>>>() {
                let mut queue: Vec<_> = znodes.iter().map(Contender::number).zip(names).collect();
                queue.sort_unstable();
                return Ok(queue.into_iter().map(|(_, name)| name).collect());
            }
        }
    }

    /// Returns the holder, which is the first znode in a queue, and the number of znodes behind it.
    pub(super) async fn holder(
        &self,
        queue: &str,
        timeout: RequestTimeout,
    ) -> Result<Option<(Contender, usize)>, ZkError> {
        loop {
            let names = self.queue(queue, timeout).await?;
            let Some(first) = names.first() else {
                return Ok(None);
            };
            // If the znode was deleted meanwhile, another one is the first.
            if let Some(holder) = self.read(format!("{queue}/{first}"), timeout).await? {
                return Ok(Some((holder, names.len() - 1)));
            }
        }
    }

    /// Reads a znode in a queue, if it exists.
    pub(super) async fn read(
        &self,
        path: String,
        timeout: RequestTimeout,
    ) -> Result<Option<Contender>, ZkError> {
        let (data, stat) = match self.synced(&path, timeout, || self.client.get_data(&path)).await {
            Err(ZkError::NoNode) => return Ok(None),
            read => read?,
        };
        let data = serde_json::from_slice(&data).ok();
        Ok(Some(Contender {
            path,
            czxid: stat.czxid,
            data,
            is_ephemeral: stat.ephemeral_owner != 0,
        }))
    }

    /// Waits up to `limit` for a znode to be deleted. It may return earlier, so the caller must check the
    /// queue again. The acquisition gives up its turn while it waits.
    pub(super) async fn wait_until_deleted(
        &self,
        path: &str,
        limit: Duration,
        attempt: &Attempt,
    ) -> Result<(), ZkError> {
        let Ok(_watched) = self.free_watch_bytes.try_acquire_many(path.len() as u32) else {
            attempt.release_permit();
            sleep(POLL_INTERVAL.min(limit)).await;
            return Ok(());
        };
        match self
            .request(attempt.request_timeout, || self.client.get_and_watch_data(path))
            .await
        {
            Ok((.., watch)) => {
                attempt.release_permit();
                let _ = timeout(limit, watch.changed()).await;
            }
            Err(ZkError::NoNode) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Deletes a znode. Returns `false` if it did not exist any more.
    pub(super) async fn delete(&self, path: &str, timeout: RequestTimeout) -> Result<bool, ZkError> {
        match self.request(timeout, || self.client.delete(path, None)).await {
            Err(ZkError::NoNode) => Ok(false),
            deleted => deleted.map(|()| true),
        }
    }

    /// Deletes the znode whose path starts with `path_prefix`, if there is one. Retries until that succeeds,
    /// or the session has ended.
    pub(super) async fn delete_with_retries(&self, fence: &FenceName, path_prefix: &str) {
        // A stand-in frees the queue sooner. But only this session's own response proves that no request to
        // create the znode is still on its way.
        let through_stand_in = async {
            self.stand_in().await.find_and_delete(fence, path_prefix).await;
            pending().await
        };
        tokio::select! {
            () = self.find_and_delete(fence, path_prefix) => {}
            () = through_stand_in => {}
        }
    }

    async fn find_and_delete(&self, fence: &FenceName, path_prefix: &str) {
        let (queue, name) = path_prefix.rsplit_once('/').unwrap_or_default();
        let delete = || async {
            let names = match self.queue(queue, RequestTimeout::DEFAULT).await {
                Err(_) if self.is_over() => return Ok(()),
                names => names?,
            };
            match names.iter().find(|found| found.starts_with(name)) {
                Some(found) => self
                    .delete(&format!("{queue}/{found}"), RequestTimeout::DEFAULT)
                    .await
                    .map(drop),
                None => Ok(()),
            }
        };
        background_release::retry_until(fence, Moment::now() + Duration::MAX, delete).await;
    }
}

/// Probes a session until it is over, and publishes a stand-in for as long as the probes are slow.
fn provide_stand_ins(
    client: Client,
    connector: Arc<SessionConnector>,
    stand_ins: watch::Sender<Option<Session>>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let connect = || Session::connect(&connector, client.session_timeout());
        while !client.state().is_terminated() {
            sleep(PROBE_INTERVAL).await;
            // A sync also stalls on a server that is cut off from the leader.
            let mut probe = pin!(until_answered(|| client.sync("/")));
            let sent = Moment::now();
            let has_stand_in = stand_ins
                .borrow()
                .as_ref()
                .is_some_and(|session| !session.is_over());
            if !has_stand_in {
                let Some(stand_in) = find_faster_connection(&mut probe, PROBE_HEAD_START, connect).await
                else {
                    continue;
                };
                stand_ins.send_replace(Some(stand_in));
            }
            if probe.await.is_ok() && sent.elapsed() < PROBE_HEAD_START {
                stand_ins.send_replace(None);
            }
        }
    })
}

/// Sends a request, and retries if the connection breaks before the response.
async fn until_answered<T, F>(send: impl Fn() -> F) -> Result<T, ZkError>
where
    F: Future<Output = Result<T, ZkError>>,
{
    loop {
        match send().await {
            // The next request waits until the client has reconnected. But if the client's runtime has ended,
            // each request fails at once, and without the pause no timeout or shutdown could stop this loop.
            Err(error) if is_disconnected(&error) => sleep(RESEND_PAUSE).await,
            answer => return answer,
        }
    }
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
    // All lock libraries put `-` or `_` before the sequence, so a further hyphen is a minus sign.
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
