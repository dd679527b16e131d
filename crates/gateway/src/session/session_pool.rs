//! The sessions of transactions and rows, which may use only a part of the pool. The rest stays
//! free for reads and batched writes of records, and for leases.
//!
//! Most of these connections are *common*: first come, first served. A few are *reserved*, and one fence or
//! one table can use only some of those. So the slow triggers or locks of one caller cannot stall the others.

use std::{sync::Arc, time::Duration};

use fencegate::{DatabaseError, PrimaryPool, internal::database::postgres::PoolLimits};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit},
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    keyed_semaphore::KeyedSemaphore, outdated_plans::OutdatedPlans, request_session::RequestSession,
};

/// The maximum number of requests that wait for a connection. Further requests are rejected.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// How many of the reserved connections one fence may use, and one table.
const RESERVED_FOR_FENCE: usize = 1;
const RESERVED_FOR_TABLE: usize = 2;

/// How long a session may stay idle while the pool is starved.
const MAX_IDLE_IF_STARVED: Duration = Duration::from_secs(1);

pub(crate) struct SessionPool {
    pool: PrimaryPool,
    queue: Semaphore,
    common: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
    fences: KeyedSemaphore,
    tables: KeyedSemaphore,
    /// The idle sessions of earlier requests. A permit opens a session only in place of one of them, or if
    /// there is none, so they count towards the limit.
    idle: Arc<Mutex<Vec<RequestSession>>>,
    /// Locked before `idle`.
    outdated_plans: Mutex<OutdatedPlans>,
    _close_idle: AbortOnDropHandle<()>,
}

/// The right to use one connection.
pub(crate) struct ConnectionPermit {
    /// When the request began to wait for it.
    pub(super) requested_at: Instant,
    sessions: Arc<SessionPool>,
    _connection: OwnedSemaphorePermit,
    reservation: Option<[OwnedSemaphorePermit; 2]>,
}

impl SessionPool {
    pub(super) fn new(pool: PrimaryPool) -> Self {
        let PoolLimits { common, reserved, .. } = pool.limits();
        let idle = Arc::default();
        let close_idle = tokio::spawn(close_idle_sessions(pool.clone(), Arc::clone(&idle)));
        Self {
            pool,
            queue: Semaphore::new(common + reserved + MAX_QUEUED_REQUESTS),
            common: Arc::new(Semaphore::new(common)),
            reserved: Arc::new(Semaphore::new(reserved)),
            fences: KeyedSemaphore::new(RESERVED_FOR_FENCE),
            tables: KeyedSemaphore::new(RESERVED_FOR_TABLE),
            idle,
            outdated_plans: Mutex::default(),
            _close_idle: AbortOnDropHandle::new(close_idle),
        }
    }

    /// Admits a request to the queue. The request counts until the returned permit is dropped.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Overloaded`] if the queue is full.
    pub(crate) fn admit(&self) -> Result<SemaphorePermit<'_>, DatabaseError> {
        self.queue.try_acquire().map_err(|_| DatabaseError::Overloaded)
    }

    /// Closes the sessions that were opened before this time: idle ones now, and others after their request.
    pub(crate) fn retire_sessions_before(&self, time: Instant) {
        let mut plans = self.outdated_plans.lock();
        plans.retire_before(time);
        self.idle
            .lock()
            .retain(|idle| !plans.is_retired(idle.opened_at()));
    }

    pub(crate) fn has_free_connection(&self) -> bool {
        self.common.available_permits() > 0
    }

    /// Waits for a common connection or a reserved one.
    pub(super) async fn acquire(self: &Arc<Self>, fence: &str, table: &str) -> ConnectionPermit {
        let requested_at = Instant::now();
        let reserve = async {
            let reservation = [self.fences.acquire(fence).await, self.tables.acquire(table).await];
            (self.reserved.clone().acquire_owned().await, Some(reservation))
        };
        let (connection, reservation) = tokio::select! {
            biased;
            connection = self.common.clone().acquire_owned() => (connection, None),
            reserved = reserve => reserved,
        };
        ConnectionPermit {
            requested_at,
            sessions: self.clone(),
            _connection: connection.expect("the semaphores are never closed"),
            reservation,
        }
    }
}

impl ConnectionPermit {
    /// Returns whether the connection is reserved for the request's own fence.
    pub(crate) fn is_reserved(&self) -> bool {
        self.reservation.is_some()
    }

    /// Returns the idle session of an earlier request if it is still alive, and otherwise one from the pool.
    pub(super) async fn session(&self) -> Result<RequestSession, DatabaseError> {
        let idle = self.sessions.idle.lock().pop();
        if let Some(session) = idle
            && let Some(session) = session.if_alive().await
        {
            return Ok(session);
        }
        self.new_session().await
    }

    /// Takes a session out of the pool for good, in place of one that the caller has dropped.
    pub(super) async fn new_session(&self) -> Result<RequestSession, DatabaseError> {
        Box::pin(RequestSession::open(&self.sessions.pool)).await
    }

    /// Keeps a session for the next request, however many are idle. A new one would cost as much as hundreds
    /// of writes, because it has to compile functions and to plan statements.
    pub(super) fn keep(&self, mut session: RequestSession) {
        session.shrink_buffers();
        let plans = self.sessions.outdated_plans.lock();
        if !plans.is_retired(session.opened_at()) {
            self.sessions.idle.lock().push(session);
        }
    }

    /// See [`OutdatedPlans::allows_retry`].
    pub(super) fn may_retry_outdated_plan(&self, names: &[&str]) -> bool {
        self.sessions.outdated_plans.lock().allows_retry(names)
    }

    /// See [`OutdatedPlans::record_retry`]. Closes the idle sessions that are retired now.
    pub(super) fn record_plan_retry(&self, names: &[&str], session: &RequestSession, has_failed_again: bool) {
        let mut plans = self.sessions.outdated_plans.lock();
        plans.record_retry(names, session.opened_at(), has_failed_again);
        let mut idle = self.sessions.idle.lock();
        idle.retain(|idle| !plans.is_retired(idle.opened_at()));
    }
}

/// Closes idle sessions whenever the pool is starved. Postgres may allow fewer connections than the pool may
/// open, and the sessions of one burst of requests would then leave none for the leases.
///
/// With a plain idle timeout, each request after a pause would need a new login. A session cannot return to
/// the pool either, because the user's triggers and functions may have changed its state.
async fn close_idle_sessions(pool: PrimaryPool, idle: Arc<Mutex<Vec<RequestSession>>>) {
    loop {
        pool.until_starved().await;
        idle.lock()
            .retain(|session| session.idle_time() < MAX_IDLE_IF_STARVED);
    }
}
