//! Lock services: etcd, ZooKeeper, Redis and Redlock.
//!
//! A lock service can lose a lock, grant it to two clients, or forget its numbers. So a lock alone gives no
//! right to write. [`Locks`](crate::Locks) exchanges the lock for the current token of the fence, and the
//! database accepts only that token.
//!
//! All services pass one conformance suite (`tests/core/conformance`):
//!
//! - a lock belongs to an owner, which is a hash that the caller chooses. Any process that knows the owner
//!   can renew and release the lock;
//! - acquiring again with the same owner returns the lock that the owner has;
//! - renewing and releasing affect the lock of that owner only, never a later one;
//! - a lock that has expired cannot be renewed, even if no other client holds it;
//! - a caller that drops the future of [`LockService::acquire`] leaves neither a lock nor a waiter behind;
//! - dropping or abandoning a request does not release a lock that another request of the same owner has
//!   acquired.
//!
//! Postgres and SQLite need no lock service: [`Fences::acquire`](crate::fence::Fences::acquire) grants the
//! lock and the token in one step.
//!
//! A new service implements these traits behind a feature, and its waiters give up their turn (see
//! `admission`). Add it to `src/connect`, the CLI's `args/servers.rs` and `doctor/lock_services.rs`, and the
//! manual. For the tests, add it to `testkit`, `tests/servers.txt`, `tools/install-dependencies`,
//! `tools/lint-rust`, and the lists of services in `tests/core/{conformance,fault_injection,recovery}`.

pub(crate) mod admission;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "redis"))]
mod certificates;
#[cfg(feature = "etcd")]
pub mod etcd;
#[cfg(feature = "redis")]
mod first_success;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "redis"))]
mod last_failure;
mod local_queue;
#[cfg(feature = "redis")]
pub mod redis;
#[cfg(feature = "redis")]
pub mod redlock;
mod request_timeout;
mod server_facts;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "redis"))]
mod service_url;
#[cfg(any(feature = "etcd", feature = "redis"))]
mod shared_connection;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "redis"))]
mod slow_servers;
#[cfg(feature = "zookeeper")]
pub mod zookeeper;

use std::{fmt, time::Duration};

use async_trait::async_trait;
use uuid::Uuid;

pub use admission::Attempt;
pub use local_queue::{LocalQueues, Poll, QueuePlace};
pub use request_timeout::RequestTimeout;
pub use server_facts::{Facts, Server};

use crate::{
    database::DatabaseId,
    error::{Error, LockHolder},
    runtime::clock::Moment,
    types::{
        name::FenceName,
        token::{LockOwner, Nonce, Secret},
    },
};

/// Prefix of all lock keys, unless the URL names another one.
pub const DEFAULT_PREFIX: &str = "fencegate/locks";

/// The lock name that [`LockService::check`] and probes use. The database has no such fence.
pub(crate) const HEALTH_CHECK_FENCE: &str = "fencegate:health";

/// The TTL of the health check's lock. It equals the default TTL of leases, so that the check shares their
/// ZooKeeper session.
const HEALTH_CHECK_TTL: Duration = Duration::from_secs(30);

/// A request to acquire a lock.
#[derive(Debug, Clone)]
pub struct LockRequest {
    /// Distinguishes the requests of one owner.
    pub id: Uuid,
    /// The fence to lock.
    pub fence: FenceName,
    /// The owner of the lock. If this owner already holds the lock, the request returns that lock.
    pub owner: LockOwner,
    /// A description of the holder for operators, which appears in [`LockHolder::label`].
    pub label: String,
    /// The database that stores the fence. [`LockServiceAdmin::force_release`] does not release the locks of
    /// other databases.
    pub database: DatabaseId,
    /// How long the lock lasts after its last renewal. The service may grant more.
    pub ttl: Duration,
    /// How long to wait while another client holds the lock; zero to try once.
    pub wait: Duration,
    /// The sleep between two attempts. Redis and Redlock poll with it, while etcd and ZooKeeper use it only
    /// to back off. A release in this process interrupts the sleep.
    pub poll: Poll,
}

impl LockRequest {
    /// Creates a request that does not wait, and has no label.
    pub fn new(fence: FenceName, owner: LockOwner, ttl: Duration) -> Self {
        Self {
            id: Uuid::new_v4(),
            fence,
            owner,
            label: String::new(),
            database: DatabaseId::default(),
            ttl,
            wait: Duration::ZERO,
            poll: Poll::default(),
        }
    }
}

/// How long a lock lasts, unless it is renewed.
#[derive(Debug, Clone, Copy)]
pub struct Term {
    /// The TTL that the service granted.
    pub ttl: Duration,
    /// The earliest time at which the lock can expire: one TTL after the request was *sent*.
    pub deadline: Moment,
}

impl Term {
    /// Returns the term of a lock that was requested at `sent`.
    pub fn new(sent: Moment, ttl: Duration) -> Self {
        Self {
            ttl,
            deadline: sent + ttl,
        }
    }

    /// Returns the time between two renewals: a third of the TTL, which leaves time for retries.
    pub(crate) fn renewal_interval(self) -> Duration {
        self.ttl / 3
    }

    /// Returns the time until the next renewal is due.
    pub(crate) fn until_renewal(self) -> Duration {
        self.deadline
            .remaining()
            .saturating_sub(self.ttl - self.renewal_interval())
    }

    pub(crate) fn is_renewal_due(self) -> bool {
        self.until_renewal().is_zero()
    }
}

/// A lock that was acquired.
#[derive(Debug, Clone, Copy)]
pub struct Lock {
    /// The lock's number, if the service has a counter that rises with every lock.
    pub number: Option<i64>,
    /// The lock's TTL and deadline.
    pub term: Term,
}

/// The holder of a fence's lock and the number of waiting clients, as [`Locks::status`](crate::Locks::status)
/// returns them.
///
/// This is a snapshot, which may be outdated by the time you read it. Use it for display, and not to decide
/// whether to write.
#[derive(Debug, Clone, Default)]
pub struct LockStatus {
    /// The current holder, or `None` if the lock is free.
    pub holder: Option<LockHolder>,
    /// The number of clients that wait in the queue of etcd or ZooKeeper. Waiters in the same process may
    /// count as one, because only the first of them joins that queue.
    ///
    /// It is `None` if Redis, Redlock or the database grants the leases.
    pub waiting: Option<u64>,
}

/// Logs why [`LockServiceAdmin::force_release`] leaves a lock alone.
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "redis"))]
fn keep_lock_of_other_database(fence: &FenceName, holder: &str) -> Result<(), Error> {
    tracing::warn!(
        %fence,
        holder,
        "lock not released: its holder uses another database. Give each database its own lock prefix"
    );
    Ok(())
}

/// A service that grants locks.
#[async_trait]
pub trait LockService: LockServiceAdmin {
    /// Returns the service's name, as it appears in URLs, responses and metrics.
    fn name(&self) -> &'static str;

    /// Acquires a lock, and waits up to `request.wait` while another client holds it. The local queue lets
    /// only one waiter for each fence call this at a time. Other calls can run alongside: a retry that
    /// already holds the lock, the last attempt of a waiter whose time is up, the resumption of a lease, and
    /// the health check.
    ///
    /// The `attempt` of an acquisition has a turn (see the module `admission`). The implementation must give
    /// the turn up while it waits for a holder, and take a new one before its next request.
    ///
    /// # Errors
    /// Returns [`Error::Held`] if another client still holds the lock after `request.wait`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the waiter leaves the queue. A lock that it has acquired is released in the
    /// background.
    async fn acquire(&self, request: &LockRequest, attempt: &Attempt) -> Result<Lock, Error>;

    /// Renews a lock for another TTL.
    ///
    /// # Errors
    /// Returns [`Error::LeaseLost`] if the owner no longer holds the lock.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock may or may not be renewed.
    async fn renew(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<Term, Error>;

    /// Like [`renew`](Self::renew), for a lock whose token has already been issued. The term may count from
    /// an earlier request, so it does not prove that the lock was still held when this call began.
    async fn keep_alive(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<Term, Error> {
        self.renew(fence, owner, timeout).await
    }

    /// Releases a lock. Returns whether the owner held it until then.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock may or may not be released.
    async fn release(
        &self,
        fence: &FenceName,
        owner: &LockOwner,
        timeout: RequestTimeout,
    ) -> Result<bool, Error>;

    /// Releases the lock that `request` acquired, unless a later request of the same owner has acquired it
    /// since. The service itself checks that, so the call is harmless however late it arrives.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock may or may not be released.
    async fn abandon(&self, request: &LockRequest, timeout: RequestTimeout) -> Result<(), Error>;

    /// Returns whether the current lock has this number and is an external lock, whose holder does not use
    /// fencegate. Always returns `false` for services without numbers.
    async fn is_external_lock(
        &self,
        fence: &FenceName,
        number: i64,
        timeout: RequestTimeout,
    ) -> Result<bool, Error> {
        let _ = (fence, number, timeout);
        Ok(false)
    }

    /// Sends a cheap request, and returns whether it has succeeded. The request queues behind the other
    /// requests of this process, so admission control uses its duration to measure the queueing delay.
    async fn probe(&self, fence: &FenceName) -> bool {
        self.status(fence, RequestTimeout::DEFAULT).await.is_ok()
    }

    /// Checks that the service grants locks to this client. The default acquires and releases one, because a
    /// read also succeeds on a replica, on a full server, and without the right to write.
    async fn check(&self) -> Result<(), Error> {
        let owner = Secret::new(&Nonce::random(), HEALTH_CHECK_FENCE).owner();
        let request = LockRequest::new(HEALTH_CHECK_FENCE.parse()?, owner, HEALTH_CHECK_TTL);
        let attempt = Attempt::exempt(RequestTimeout::DEFAULT);
        match self.acquire(&request, &attempt).await {
            Ok(_) => self
                .release(&request.fence, &owner, RequestTimeout::DEFAULT)
                .await
                .map(drop),
            // A concurrent check holds the lock.
            Err(Error::Held { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// The operations for operators: inspecting a lock service, and releasing locks by force.
#[async_trait]
pub trait LockServiceAdmin: fmt::Debug + Send + Sync {
    /// Returns version and settings of each server behind the service, for `fencegate doctor`.
    async fn servers(&self) -> Vec<Server>;

    /// Returns the error of the latest failed attempt since `start`, even if its request is still being
    /// retried.
    fn last_failure(&self, start: Moment) -> Option<String> {
        let _ = start;
        None
    }

    /// Releases the lock of a fence, whichever client holds it. Waiters keep their positions in the queue.
    ///
    /// If the holder uses another database, this only logs a warning. That lock belongs to a different fence
    /// with the same name.
    ///
    /// # Errors
    /// Returns [`Error::ExternalLock`] if the holder does not use fencegate.
    async fn force_release(&self, fence: &FenceName, database: &DatabaseId) -> Result<(), Error>;

    /// Returns the holder of a lock, and the number of waiting clients. Either may have changed by the time
    /// the response arrives.
    async fn status(&self, fence: &FenceName, timeout: RequestTimeout) -> Result<LockStatus, Error>;

    /// Returns how many clients hold or await each of these locks, or `None` if the service would need a
    /// request for each lock.
    async fn queue_lengths(&self, fences: &[FenceName]) -> Result<Option<Vec<u64>>, Error> {
        let _ = fences;
        Ok(None)
    }

    /// Returns the database that the holder of a lock uses. It is unknown for a free or an external lock.
    async fn holder_database(&self, fence: &FenceName) -> Result<DatabaseId, Error> {
        let _ = fence;
        Ok(DatabaseId::default())
    }
}
