//! Runs a request on a session of its own, within its timeout. Unlike a write in a batch, a blocked request
//! waits in Postgres' lock queue.
//!
//! When the caller gets an error, the request can no longer commit. The only exception is
//! [`DatabaseError::OutcomeUnknown`], after which the statement may still be running. After
//! `StoreError::Unconfirmed`, the request may already have committed.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use fencegate::{DatabaseError, FenceName, PrimaryPool, internal::runtime::retry::Backoff};
use tokio::{
    sync::SemaphorePermit,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    caller::Caller,
    request_session::RequestSession,
    session_marker::STOP_TIMEOUT,
    session_pool::{ConnectionPermit, SessionPool},
};
use crate::{
    model::{RowError, Served, StoreError},
    rows::{Catalog, Definitions, PreparedBulk},
};

/// The first and the longest pause between two attempts. A request holds no connection meanwhile.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// How many times a serialization failure or a deadlock is retried. A trigger may raise one every time.
const MAX_CONFLICT_RETRIES: u32 = 3;

const NO_ANSWER: &str = "the server did not answer in time";

/// The encoded rows of a bulk write. An encoding error is reported only after the idempotency key and the
/// token are checked, because a replayed response or a refusal takes precedence.
pub(crate) type Prepared<'a> = Option<Result<PreparedBulk<'a>, StoreError>>;

/// A read or a transaction.
#[async_trait]
pub(crate) trait Request: Sync {
    type Output: Send;

    /// Whether it commits anything.
    const WRITES: bool;

    /// The fence whose share of the reserved connections the request may use, if no common one is free.
    fn fence(&self) -> Option<&FenceName>;

    /// The tables and functions that it uses.
    fn served(&self) -> Vec<Served<'_>>;

    /// For whom it runs at first. `None` if it is plain, so that it needs neither settings nor a reset.
    fn caller(&self, definitions: &Definitions) -> Option<Caller>;

    /// Does slow work, such as encoding rows, before the request gets a session. A session that sat idle
    /// meanwhile could be mistaken for a lost one, or be closed by an idle timeout.
    async fn prepare<'a>(&'a self, _definitions: &'a Definitions) -> Prepared<'a> {
        None
    }

    /// Runs all statements. A transaction that it leaves open is rolled back.
    async fn attempt(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
        prepared: Prepared<'_>,
    ) -> Result<Self::Output, StoreError>;

    /// Returns the stale token's refusal, if a new holder has terminated the request's session.
    async fn refusal_after_takeover(&self, _pool: &PrimaryPool) -> Option<StoreError> {
        None
    }
}

/// Why a request has failed in one session, although it may succeed in another.
#[derive(Clone, Copy, PartialEq)]
enum SessionFault {
    /// The connection was dead or read-only.
    Stale,
    /// See [`outdated_plans`](super::outdated_plans).
    OutdatedPlan,
}

pub(crate) struct Runner {
    pool: PrimaryPool,
    connections: Arc<SessionPool>,
    catalog: Catalog,
}

impl Runner {
    pub(crate) fn new(pool: PrimaryPool) -> Self {
        Self {
            connections: Arc::new(SessionPool::new(pool.clone())),
            catalog: Catalog::new(pool.clone()),
            pool,
        }
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Runs a request, and retries it after a transient error.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Overloaded`] if too many requests wait for a connection, or if this one has
    /// waited too long.
    pub(crate) async fn run<R: Request>(
        &self,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Output, StoreError> {
        let _admitted = self.admit()?;
        self.run_admitted(request, Instant::now() + timeout, None).await
    }

    /// See [`SessionPool::admit`].
    pub(crate) fn admit(&self) -> Result<SemaphorePermit<'_>, DatabaseError> {
        self.connections.admit()
    }

    /// Returns whether a request would get a connection without waiting.
    pub(crate) fn has_free_connection(&self) -> bool {
        self.connections.has_free_connection()
    }

    /// Waits for the right to use a connection.
    pub(crate) async fn wait_for_connection(
        &self,
        request: &impl Request,
        deadline: Instant,
    ) -> Result<ConnectionPermit, DatabaseError> {
        let (fence, served) = (request.fence().map_or("", FenceName::as_str), request.served());
        let permit = self
            .connections
            .acquire(fence, served.first().map_or("", Served::name));
        timeout_at(deadline, permit)
            .await
            .map_err(|_| DatabaseError::Overloaded)
    }

    /// Returns the definitions for a request, and retires the sessions that a migration has outdated.
    pub(crate) async fn definitions(
        &self,
        served: &[Served<'_>],
        deadline: Instant,
    ) -> Result<Definitions, StoreError> {
        let definitions = timeout_at(deadline, self.catalog.cached(served)).await;
        let definitions = definitions.map_err(|_| no_answer())??;
        if let Some(time) = self.catalog.sessions_outdated_at() {
            self.connections.retire_sessions_before(time);
        }
        Ok(definitions)
    }

    /// Like [`Self::run`], for a caller that has called [`Self::admit`]. The first attempt uses `permit`.
    pub(crate) async fn run_admitted<R: Request>(
        &self,
        request: &R,
        deadline: Instant,
        mut permit: Option<ConnectionPermit>,
    ) -> Result<R::Output, StoreError> {
        let served = request.served();
        let mut pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut conflicts = 0;
        let mut has_retried_race = false;
        loop {
            let definitions = self.definitions(&served, deadline).await?;
            let permit = match permit.take() {
                Some(permit) => permit,
                None => self.wait_for_connection(request, deadline).await?,
            };
            let error = match self.attempt(request, permit, &definitions, deadline).await {
                Ok(output) => return Ok(output),
                Err(error) => error,
            };
            match error.cause() {
                StoreError::Database(DatabaseError::Conflict(_)) if conflicts < MAX_CONFLICT_RETRIES => {
                    conflicts += 1
                }
                // Another writer may have inserted or changed the row just now.
                StoreError::Row(RowError::Duplicate(_) | RowError::Skipped) if !has_retried_race => {
                    has_retried_race = true
                }
                // A table may have been altered since its definition was read.
                StoreError::Row(
                    RowError::Invalid(_) | RowError::OtherFence(_) | RowError::UnknownSetting(_),
                )
                | StoreError::Database(DatabaseError::Refused(_))
                    if Box::pin(self.catalog.current(&served)).await? != definitions => {}
                // New code that lacks its tenant can raise any error before the statement checks for new
                // code.
                StoreError::Row(RowError::Constraint(_) | RowError::Forbidden(_))
                    if request.caller(&definitions).is_none()
                        && Box::pin(self.catalog.confirmed(&served)).await? != definitions => {}
                _ => return Err(error),
            }
            let pause = pauses.next_pause();
            if Instant::now() + pause >= deadline {
                return Err(error);
            }
            sleep(pause).await;
        }
    }

    /// Runs a request once.
    pub(crate) async fn attempt<R: Request>(
        &self,
        request: &R,
        permit: ConnectionPermit,
        definitions: &Definitions,
        deadline: Instant,
    ) -> Result<R::Output, StoreError> {
        let queued = permit.requested_at;
        let prepared = prepare(request, definitions, deadline).await?;
        // If queueing and encoding have used over half of the time, report a timeout as an overload of the
        // gateway, not as a slow statement or an unavailable database.
        let was_mostly_queued = queued.elapsed() > (deadline - queued) / 2;
        match self
            .attempt_with_permit(permit, request, definitions, prepared, deadline)
            .await
        {
            Err(StoreError::TimedOut | StoreError::Database(DatabaseError::Unavailable(_)))
                if was_mostly_queued && Instant::now() >= deadline =>
            {
                Err(DatabaseError::Overloaded.into())
            }
            result => result,
        }
    }

    /// Runs a request once. If its session turns out to be dead or read-only, or to have an outdated plan, a
    /// second one is tried.
    async fn attempt_with_permit<'a, R: Request>(
        &self,
        permit: ConnectionPermit,
        request: &'a R,
        definitions: &'a Definitions,
        mut prepared: Prepared<'a>,
        deadline: Instant,
    ) -> Result<R::Output, StoreError> {
        let mut replaced = None;
        loop {
            let session = async {
                if R::WRITES {
                    self.pool.check_standby().await?;
                }
                if replaced == Some(SessionFault::OutdatedPlan) {
                    permit.new_session().await
                } else {
                    permit.session().await
                }
            };
            let mut session = timeout_at(deadline, session).await.map_err(|_| no_answer())??;
            if let Some(settings) = definitions.time_settings() {
                session.use_time_settings(settings);
            }
            session.start_request(request.caller(definitions));
            let result = self
                .supervise(request, &mut session, definitions, prepared, deadline)
                .await;
            let result = match result {
                // Report the transaction timeout whatever the error is. The timeout may have interrupted a
                // follow-up query that was looking for the cause of another error.
                Some(Err(_)) if session.has_timed_out() => {
                    return Err(DatabaseError::TransactionTimeout.into());
                }
                Some(result) if !session.may_be_running() => result,
                unconfirmed => {
                    return Err(Box::pin(self.terminate_session(
                        request,
                        session,
                        unconfirmed.and_then(Result::err),
                        deadline,
                    ))
                    .await);
                }
            };
            let has_outdated_plan = session.take_outdated_plan();
            if replaced == Some(SessionFault::OutdatedPlan) {
                permit.record_plan_retry(&request.served(), &session, has_outdated_plan);
            }
            let fault = if session.was_stale() {
                Some(SessionFault::Stale)
            } else if has_outdated_plan && permit.may_retry_outdated_plan(&request.served()) {
                Some(SessionFault::OutdatedPlan)
            } else {
                None
            };
            let has_failed = result.as_ref().is_err_and(|error| !error.is_outcome_unknown());
            if has_failed && fault.is_some() && replaced.is_none() {
                replaced = fault;
                // Closing alone would release the transaction's locks too late for the retry.
                session.roll_back().await;
                drop(session);
                prepared = prepare(request, definitions, deadline).await?;
                continue;
            }
            // Do not reuse the session after the deadline: a cancel request may be in flight, and would hit
            // the next request's statement.
            let is_late = Instant::now() >= deadline;
            if session.roll_back().await && !is_late {
                permit.keep(session);
            }
            return result;
        }
    }

    /// Waits for the statements of a request, and cancels them at the deadline. Returns `None` if the session
    /// has not answered.
    async fn supervise<R: Request>(
        &self,
        request: &R,
        session: &mut RequestSession,
        definitions: &Definitions,
        prepared: Prepared<'_>,
        deadline: Instant,
    ) -> Option<Result<R::Output, StoreError>> {
        let marker = session.marker();
        let mut was_blocked = false;
        let watch = async {
            if timeout_at(deadline, marker.until_lost(&self.pool)).await.is_err() {
                Box::pin(marker.cancel(&self.pool, &mut was_blocked)).await;
            }
        };
        let result = tokio::select! {
            biased;
            result = request.attempt(session, definitions, prepared) => result,
            () = watch => return None,
        };
        Some(result.map_err(|error| match error.cause() {
            StoreError::Cancelled(_) if was_blocked => StoreError::Locked,
            StoreError::Cancelled(_) if Instant::now() >= deadline => StoreError::TimedOut,
            _ => error,
        }))
    }

    /// Terminates a session whose statement may still be running. Returns the error for the caller, which
    /// depends on whether the request may have committed, and whether the termination is confirmed.
    async fn terminate_session(
        &self,
        request: &impl Request,
        session: RequestSession,
        error: Option<StoreError>,
        deadline: Instant,
    ) -> StoreError {
        let (marker, may_have_committed) = (session.marker(), session.may_have_committed());
        drop(session);
        let is_late = Instant::now() >= deadline;
        let is_terminated = marker.terminate(&self.pool).await;
        let cause = match error.as_ref().map(StoreError::cause) {
            None => NO_ANSWER.into(),
            // Use a fixed text, because the cause is logged, and a row error can contain the caller's data.
            Some(StoreError::Row(_)) => "the connection broke after a row was rejected".into(),
            Some(error) => error.to_string(),
        };
        match (may_have_committed, is_terminated) {
            (true, true) => StoreError::Unconfirmed(cause),
            (true, false) => DatabaseError::OutcomeUnknown(cause).into(),
            (false, true) if is_late => StoreError::TimedOut,
            // The transaction has not reached its commit, so it can only be rolled back.
            (false, false) => DatabaseError::Unavailable(cause).into(),
            (false, true) => {
                let refusal = timeout(STOP_TIMEOUT, request.refusal_after_takeover(&self.pool)).await;
                refusal
                    .ok()
                    .flatten()
                    .unwrap_or(DatabaseError::Unavailable(cause).into())
            }
        }
    }
}

async fn prepare<'a>(
    request: &'a impl Request,
    definitions: &'a Definitions,
    deadline: Instant,
) -> Result<Prepared<'a>, DatabaseError> {
    let prepared = timeout_at(deadline, request.prepare(definitions)).await;
    prepared.map_err(|_| DatabaseError::Overloaded)
}

fn no_answer() -> DatabaseError {
    DatabaseError::Unavailable(NO_ANSWER.into())
}
