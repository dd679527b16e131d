//! Locks in Redis.
//!
//! A lock is the key `<prefix>/<fence>` with a unique value and a TTL. redis-py's `Lock` and many other
//! libraries use the same layout, so their locks and fencegate's exclude each other. Any process that knows
//! the owner can renew and release the lock. All operations are in `lock.lua`. A released or expired lock
//! leaves nothing in Redis.
//!
//! Redis confirms a lock before its replicas and, by default, its disk have it. A crash or a failover can
//! lose the lock. Another client then acquires it, and the database refuses the writes of the first one from
//! then on.
//!
//! A server that belongs to a Redis Cluster redirects some requests. The client then connects to all servers
//! of the cluster: see `connector.rs`.
//!
//! The server must support the protocol RESP3, as Redis 6 or newer and Valkey do.
//!
//! In a cluster, a master whose queue is over a second long can be taken for a silent one. Its requests are
//! then sent again, which can cost leases.

mod connection;
mod connector;
mod facts;
mod release_subscription;
mod release_waiters;
mod server_connection;
mod url;

use std::{
    fmt,
    sync::{Arc, LazyLock, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use futures::future::{BoxFuture, join_all};
use redis::{ErrorKind, RedisError, RedisResult, Script, ScriptInvocation};
use tokio::time::timeout;
use uuid::{Uuid, fmt::Simple};

pub use self::url::RedisUrl;
use self::{
    connection::{OpenRedis, RedisConnection},
    release_subscription::ReleaseSubscription,
};
use super::{
    Attempt, Lock, LockHolder, LockRequest, LockService, LockServiceAdmin, LockStatus, RequestTimeout,
    Server, Term,
    certificates::{Certificates, with_certificate_problem},
    first_success::first_success,
    keep_lock_of_other_database,
    slow_servers::{HEDGE_DELAY, in_time},
};
use crate::{
    database::DatabaseId,
    error::Error,
    net::server_url::UrlSource,
    runtime::{background_release, clock::Moment, retry::Backoff},
    types::{name::FenceName, token::LockOwner},
};

/// The prefix of the value of each lock that fencegate creates.
const VALUE_PREFIX: &str = "fencegate:";

/// Pause before releasing a lock after its connection broke: the request for the lock may still arrive.
const LATE_REQUEST_PAUSE: Duration = Duration::from_millis(250);

/// How long an acquisition retries while the server restarts or fails over. The next two constants bound its
/// exponential backoff.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_RETRY_PAUSE: Duration = Duration::from_millis(500);

static LOCK_SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("lock.lua")));

/// The lock service in a Redis server. Clones share its connection.
#[derive(Clone)]
pub struct RedisLocks {
    connection: Arc<RedisConnection>,
    prefix: Arc<str>,
    /// Whether the server is part of a [`Redlock`](super::redlock::Redlock). Such a server stores when it was
    /// first used.
    is_of_redlock: bool,
}

/// One server's response to a lock request.
pub(super) struct LockAnswer {
    /// A guard that releases the lock on drop, or `None` if another client holds the lock.
    pub(super) acquired: Option<ReleaseOnDrop>,
    /// Time until the other client's lock expires.
    pub(super) expires_in: Option<Duration>,
    /// How long the server has kept its data. It is zero unless the server is part of a Redlock.
    pub(super) age: Duration,
}

pub(super) type ReleaseOnDrop = background_release::UndoGuard<BoxFuture<'static, ()>>;

/// A lock as it is stored on one server.
pub(super) struct StoredLock {
    /// Identifies the holder: its owner, or the whole value of an external lock.
    pub(super) id: String,
    pub(super) holder: LockHolder,
    pub(super) database: DatabaseId,
}

impl RedisLocks {
    /// Creates the lock service from a URL in one of these forms. Does not connect yet.
    ///
    /// - `redis://user:password@host:6379/0?prefix=fencegate/locks`; the path is the number of the database,
    ///   and the prefix defaults to [`DEFAULT_PREFIX`](super::DEFAULT_PREFIX);
    /// - `redis://a:6379,b:6379`: some servers of a cluster;
    /// - `rediss://...?ca=FILE&cert=FILE&key=FILE`: the same over TLS;
    /// - `redis+sentinel://user:password@host:26379,host:26379/master-name/0`: the master that sentinels
    ///   name; also `rediss+sentinel://...`. User and password are those of the master. The sentinels have
    ///   the parameters `sentinel_user` and `sentinel_password`.
    ///
    /// # Errors
    /// Returns [`Error::LockServiceUrl`] if the URL is invalid, or a certificate file cannot be used.
    pub fn connect(url: impl Into<UrlSource>) -> Result<Self, Error> {
        Ok(Self::of_url("redis", &url.into())?.remove(0))
    }

    /// Returns the lock service of each server in a URL of `redis` or `redlock`.
    pub(super) fn of_url(service: &'static str, source: &UrlSource) -> Result<Vec<Self>, Error> {
        let url = RedisUrl::parse(service, source.url())?;
        let url_error = |detail| Error::LockServiceUrl { service, detail };
        let certificates = url.certificates.as_ref().map(Certificates::open);
        let certificates = certificates.transpose().map_err(url_error)?.map(Arc::new);
        if let Some(certificates) = &certificates {
            connector::check_certificates(certificates)
                .map_err(|error| with_certificate_problem(error, Some(certificates)))
                .map_err(|error| url_error(format!("its certificates cannot be used: {error}")))?;
        }
        let locks = url.servers.into_iter().map(|server| Self {
            connection: Arc::new(RedisConnection::new(server, source.clone(), certificates.clone())),
            prefix: url.prefix.as_str().into(),
            is_of_redlock: service == "redlock",
        });
        Ok(locks.collect())
    }

    /// Address of the server, without credentials.
    pub(super) fn address(&self) -> &str {
        &self.connection.server.address
    }

    /// Tries to acquire a lock, without waiting for its holder. If the server restarts or fails over, retries
    /// once immediately, and then with backoff until `give_up`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock is released in the background.
    pub(super) async fn try_acquire(
        &self,
        request: &LockRequest,
        give_up: Moment,
        timeout: RequestTimeout,
    ) -> Result<LockAnswer, Error> {
        let mut pauses = Backoff::new(FIRST_RETRY_PAUSE, LONGEST_RETRY_PAUSE);
        let mut pause = Duration::ZERO;
        loop {
            let answer = self.send_request(request, timeout).await;
            let is_temporary = match &answer {
                Ok(_) => false,
                // The connection was replaced, so retry. That can also happen on a healthy server: when a
                // pause of writes ends, a new connection may respond before the old one.
                Err(error) if error.is_timeout() => !give_up.has_passed(),
                Err(error) => self.connection.is_temporary(error),
            };
            if !is_temporary || !pause.is_zero() && give_up.has_passed() {
                return answer.map_err(|error| self.unavailable(&error));
            }
            if let Err(error) = &answer {
                self.connection
                    .last_failure
                    .record(self.connection.explain(error));
            }
            tokio::time::sleep(pause).await;
            pause = pauses.next_pause();
        }
    }

    async fn send_request(&self, request: &LockRequest, timeout: RequestTimeout) -> RedisResult<LockAnswer> {
        let connection = self.connection.open(timeout).await?;
        // Identifies this attempt, so that its late release does not end a later attempt of the same owner.
        let attempt = attempt_prefix(request, Uuid::new_v4());
        let no_attempt = attempt_prefix(request, Uuid::nil());
        let ttl_ms = request.ttl.as_nanos().div_ceil(1_000_000);
        let mut script = self.script("acquire", &request.fence, &owner_prefix(&request.owner));
        if self.is_of_redlock {
            script.key(format!("{}//first-use", self.prefix));
        }
        script
            .arg(format!("{attempt}{ttl_ms}:{}", request.label))
            .arg(ttl_ms.to_string())
            .arg(request_prefix(request))
            .arg(format!("{no_attempt}{ttl_ms}:{}", request.label));

        let release =
            self.clone()
                .release_attempt(connection.clone(), request.fence.clone(), attempt, request.ttl);
        let release_on_drop: ReleaseOnDrop = background_release::UndoGuard::new(Box::pin(release));
        let key = self.key(&request.fence);
        let answer: RedisResult<(bool, i64, u64)> =
            in_time(timeout, self.connection.run_once(&connection, &key, &script)).await?;
        let is_certainly_not_acquired = match &answer {
            Ok((is_acquired, ..)) => !is_acquired,
            Err(error) => matches!(error.kind(), ErrorKind::Server(_) | ErrorKind::Extension),
        };
        let acquired = if is_certainly_not_acquired {
            release_on_drop.disarm();
            None
        } else {
            Some(release_on_drop)
        };
        let (_, expires_in_ms, age_ms) = answer?;
        Ok(LockAnswer {
            acquired,
            expires_in: from_pttl(expires_in_ms),
            age: Duration::from_millis(age_ms),
        })
    }

    /// Releases the lock of an attempt that was given up, or that has an unknown outcome.
    async fn release_attempt(
        self,
        connection: Arc<OpenRedis>,
        fence: FenceName,
        attempt: String,
        ttl: Duration,
    ) {
        let expiry = Moment::now() + ttl;
        // In a Redlock, use `undo`, which publishes no release. If one server lacks the holder's key, each
        // poll acquires the lock there and gives it back. Publishing that would wake this waiter itself,
        // which would then poll without a pause.
        let operation = if self.is_of_redlock { "undo" } else { "release" };
        let script = self.script(operation, &fence, &attempt);
        // On the same connection, the release cannot overtake the request.
        let mut redis = connection.client.clone();
        let released = timeout(HEDGE_DELAY, script.invoke_async(&mut redis)).await;
        if !matches!(released, Ok(Ok(()))) {
            let key = self.key(&fence);
            tokio::time::sleep(LATE_REQUEST_PAUSE).await;
            let release = || self.connection.run::<()>(&key, &script, RequestTimeout::DEFAULT);
            background_release::retry_until(&fence, expiry, release).await;
        }
    }

    /// Returns the lock of a fence, if there is one.
    pub(super) async fn stored_lock(
        &self,
        fence: &FenceName,
        timeout: RequestTimeout,
    ) -> Result<Option<StoredLock>, Error> {
        let (value, expires_in_ms): (Option<Vec<u8>>, i64) = self.run("status", fence, "", timeout).await?;
        let Some(value) = value else { return Ok(None) };
        let value = String::from_utf8_lossy(&value);
        let fields: Vec<_> = value.splitn(5, ':').collect();
        let (id, attempt, label, is_external) = match fields.as_slice() {
            ["fencegate", owner, attempt, _ttl, label] => (*owner, *attempt, *label, false),
            _ => (&*value, "", "", true),
        };
        Ok(Some(StoredLock {
            id: id.into(),
            database: DatabaseId::new(attempt.get(Simple::LENGTH..).unwrap_or_default()),
            holder: LockHolder {
                number: None,
                label: label.into(),
                expires_in: from_pttl(expires_in_ms),
                is_external,
            },
        }))
    }

    async fn run<T: redis::FromRedisValue>(
        &self,
        operation: &str,
        fence: &FenceName,
        beginning: &str,
        timeout: RequestTimeout,
    ) -> Result<T, Error> {
        let script = self.script(operation, fence, beginning);
        self.connection
            .run(&self.key(fence), &script, timeout)
            .await
            .map_err(|error| self.unavailable(&error))
    }

    /// Prepares an operation of `lock.lua` on a fence's lock. It changes an existing lock only if the value
    /// starts with `beginning`.
    fn script(&self, operation: &str, fence: &FenceName, beginning: &str) -> ScriptInvocation<'static> {
        let mut script = LOCK_SCRIPT.key(self.key(fence));
        script.arg(operation).arg(beginning);
        script
    }

    fn key(&self, fence: &FenceName) -> String {
        format!("{}/{fence}", self.prefix)
    }

    /// Subscribes to the releases of the lock, so that the waiter wakes when another process releases it.
    pub(super) fn subscribe(&self, request: &LockRequest) -> ReleaseSubscription {
        ReleaseSubscription::new(
            self.connection.clone(),
            self.key(&request.fence),
            request.poll.clone(),
        )
    }

    fn unavailable(&self, error: &RedisError) -> Error {
        unavailable(&self.connection, error)
    }
}

fn unavailable(connection: &RedisConnection, error: &RedisError) -> Error {
    Error::LockServiceUnavailable {
        service: format!("redis at {}", connection.server.address),
        detail: connection.explain(error),
    }
}

/// Runs requests whose results no caller needs. A process that exits waits only briefly for them, because
/// their server may be silent.
pub(super) fn finish_in_background(requests: impl Future<Output = ()> + Send + 'static) {
    background_release::spawn(async { drop(timeout(HEDGE_DELAY, tokio::spawn(requests)).await) });
}

/// Returns the prefix of the values of this owner's locks.
fn owner_prefix(owner: &LockOwner) -> String {
    format!("{VALUE_PREFIX}{owner}:")
}

/// Returns the prefix that the value has if this request was the last to acquire the lock.
fn request_prefix(request: &LockRequest) -> String {
    owner_prefix(&request.owner) + &short_id(request.id)
}

/// Returns the part of the value before the TTL, which identifies one attempt.
fn attempt_prefix(request: &LockRequest, attempt: Uuid) -> String {
    let attempt = short_id(attempt);
    format!("{}{attempt}{}:", request_prefix(request), request.database)
}

/// Returns half of a UUID, as 16 hexadecimal digits. The ids of the request and the attempt must have 32
/// digits together, because all versions of fencegate expect the database's id after them.
fn short_id(id: Uuid) -> String {
    format!("{:016x}", id.as_u64_pair().1)
}

/// Converts the response to `PTTL`, which is negative for a key without expiry.
fn from_pttl(ms: i64) -> Option<Duration> {
    u64::try_from(ms).ok().map(Duration::from_millis)
}

/// Returns [`Error::Held`], with the lock's current holder if it can be read.
async fn held_error(service: &dyn LockService, fence: &FenceName, timeout: RequestTimeout) -> Error {
    let status = service.status(fence, timeout).await.unwrap_or_default();
    Error::Held {
        fence: fence.clone(),
        holder: status.holder.map(Box::new),
    }
}

#[async_trait]
impl LockService for RedisLocks {
    fn name(&self) -> &'static str {
        "redis"
    }

    async fn acquire(&self, request: &LockRequest, attempt: &Attempt) -> Result<Lock, Error> {
        let subscription = OnceLock::new();
        let timeout = attempt.request_timeout;
        let try_acquire = || async {
            attempt.acquire_permit().await?;
            let sent = Moment::now();
            let answer = self
                .try_acquire(request, sent + FAILOVER_TIMEOUT, timeout)
                .await?;
            if let Some(release_on_drop) = answer.acquired {
                release_on_drop.disarm();
                let term = Term::new(sent, request.ttl);
                return Ok::<_, Error>(Some(Lock { number: None, term }));
            }
            request.poll.end_pause_after(answer.expires_in);
            if !request.wait.is_zero() {
                // A release just before this subscription is not missed: the next attempt follows after a
                // short pause, and finds the lock free.
                subscription.get_or_init(|| self.subscribe(request));
            }
            Ok(None)
        };
        let acquired = request.poll.until_acquired(request.wait, attempt, try_acquire);
        match acquired.await? {
            Some(lock) => Ok(lock),
            None => Err(held_error(self, &request.fence, timeout).await),
        }
    }

    async fn renew(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<Term, Error> {
        let sent = Moment::now();
        let ttl_ms: Option<u64> = self.run("renew", fence, &owner_prefix(owner), timeout).await?;
        let ttl = ttl_ms.map(Duration::from_millis).ok_or(Error::LeaseLost)?;
        Ok(Term::new(sent, ttl))
    }

    async fn release(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<bool, Error> {
        let released: Option<bool> = self.run("release", fence, &owner_prefix(owner), timeout).await?;
        Ok(released == Some(true))
    }

    /// In a cluster, this probes several masters and waits only for the fastest. Otherwise one silent master
    /// would slow down the acquisitions on all others.
    async fn probe(&self, fence: &FenceName) -> bool {
        // Keys that differ only in these last digits fall into different quarters of the hash slots.
        let digits = if self.connection.is_sharded() { 0..4 } else { 0..1 };
        let probes = digits.map(|digit| async move {
            self.status(&format!("{fence}{digit}").parse()?, RequestTimeout::DEFAULT)
                .await
        });
        first_success(probes.collect(), Duration::ZERO).await.is_ok()
    }

    async fn abandon(&self, request: &LockRequest, timeout: RequestTimeout) -> Result<(), Error> {
        self.run("release", &request.fence, &request_prefix(request), timeout)
            .await
    }
}

#[async_trait]
impl LockServiceAdmin for RedisLocks {
    async fn servers(&self) -> Vec<Server> {
        let hosts = self.connection.server.each_host().into_iter();
        join_all(hosts.map(async |host| {
            let connection = RedisConnection::new(
                host,
                self.connection.source.clone(),
                self.connection.certificates.clone(),
            );
            let address = &connection.server.address;
            let facts = in_time(RequestTimeout::DEFAULT, facts::read(&connection)).await;
            let facts = facts.unwrap_or_else(|timeout| Err(timeout.into()));
            Server::new(address, facts.map_err(|error| unavailable(&connection, &error)))
        }))
        .await
    }

    fn last_failure(&self, start: Moment) -> Option<String> {
        self.connection.last_failure.since(start)
    }

    async fn force_release(&self, fence: &FenceName, database: &DatabaseId) -> Result<(), Error> {
        match self.stored_lock(fence, RequestTimeout::DEFAULT).await? {
            None => Ok(()),
            Some(lock) if lock.holder.is_external => Err(Error::ExternalLock(fence.clone())),
            Some(lock) if lock.database.differs_from(database) => {
                keep_lock_of_other_database(fence, &lock.holder.label)
            }
            Some(lock) => {
                let prefix = format!("{VALUE_PREFIX}{}:", lock.id);
                self.run("release", fence, &prefix, RequestTimeout::DEFAULT).await
            }
        }
    }

    async fn holder_database(&self, fence: &FenceName) -> Result<DatabaseId, Error> {
        let lock = self.stored_lock(fence, RequestTimeout::DEFAULT).await?;
        Ok(lock.map(|lock| lock.database).unwrap_or_default())
    }

    async fn status(&self, fence: &FenceName, timeout: RequestTimeout) -> Result<LockStatus, Error> {
        let holder = self.stored_lock(fence, timeout).await?.map(|lock| lock.holder);
        Ok(LockStatus {
            holder,
            waiting: None,
        })
    }
}

impl fmt::Debug for RedisLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RedisLocks({})", self.address())
    }
}
