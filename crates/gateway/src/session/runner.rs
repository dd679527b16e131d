//! Runs a request on a session of its own, within its timeout. Unlike a write in a batch, a blocked request
//! waits in Postgres' lock queue.
//!
//! When the caller gets an error, the request can no longer commit. The only exception is
//! [`DatabaseError::OutcomeUnknown`], after which the statement may still be running. After
//! `StoreError::Unconfirmed`, the request may already have committed.

use std::sync::Arc;

use async_trait::async_trait;
use fencegate::{DatabaseError, PrimaryPool};
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    caller::Caller,
    request_session::{RequestSession, TimeSettings},
    session_marker::STOP_TIMEOUT,
    session_pool::{ConnectionPermit, SessionPool},
};
use crate::model::StoreError;

const NO_ANSWER: &str = "the server did not answer in time";

/// A read, a transaction or a batch.
#[async_trait]
pub(crate) trait Request: Send + Sync {
    type Output: Send;

    /// Whether it is meant to commit anything.
    const WRITES: bool;

    /// Does slow work, such as encoding rows, before each attempt gets its session. A session that sat idle
    /// meanwhile could be mistaken for a lost one, or be closed by an idle timeout.
    async fn prepare(&mut self) {}

    /// Runs all statements. A transaction that it leaves open is rolled back.
    async fn attempt(&mut self, session: &mut RequestSession) -> Result<Self::Output, StoreError>;

    /// Returns the stale token's refusal, if a new holder has terminated the request's session.
    async fn refusal_after_takeover(&self, _pool: &PrimaryPool) -> Option<StoreError> {
        None
    }
}

/// Which connections a request may use, and how its session is set up.
#[derive(Clone)]
pub(crate) struct RequestContext<'a> {
    /// The fence and the first of the names limit its use of the reserved connections.
    pub(crate) fence: &'a str,
    /// The names of the user's objects that it uses.
    pub(crate) names: Vec<&'a str>,
    /// For whom it runs at first. `None` if it is plain, so that it needs neither settings nor a reset.
    pub(crate) caller: Option<Caller>,
    pub(crate) time_settings: Option<&'a TimeSettings>,
    pub(crate) deadline: Instant,
}

/// A connection that several requests may use, one after the other.
pub(crate) type LentPermit = Arc<tokio::sync::Mutex<ConnectionPermit>>;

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
    sessions: Arc<SessionPool>,
}

impl Runner {
    pub(crate) fn new(pool: PrimaryPool) -> Self {
        Self {
            sessions: Arc::new(SessionPool::new(pool.clone())),
            pool,
        }
    }

    pub(crate) fn sessions(&self) -> &SessionPool {
        &self.sessions
    }

    /// Waits for the right to use a connection.
    pub(crate) async fn connection(&self, context: &RequestContext<'_>) -> ConnectionPermit {
        let name = context.names.first().unwrap_or(&"");
        self.sessions.acquire(context.fence, name).await
    }

    /// Runs a request once, on the next free connection. That may be the `lent` one.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Overloaded`] if no connection is free before the deadline.
    pub(crate) async fn run<R: Request>(
        &self,
        request: &mut R,
        context: &RequestContext<'_>,
        lent: Option<LentPermit>,
    ) -> Result<R::Output, StoreError> {
        let borrow = async move { Some(lent?.lock_owned().await) };
        let (borrowed, own);
        let permit = tokio::select! {
            biased;
            Some(permit) = borrow => {
                if Instant::now() >= context.deadline {
                    return Err(DatabaseError::Overloaded.into());
                }
                borrowed = permit;
                &*borrowed
            }
            permit = timeout_at(context.deadline, self.connection(context)) => {
                own = permit.map_err(|_| DatabaseError::Overloaded)?;
                &own
            }
        };
        self.run_with(request, context, permit).await
    }

    /// Runs a request once, on this connection.
    pub(crate) async fn run_with<R: Request>(
        &self,
        request: &mut R,
        context: &RequestContext<'_>,
        permit: &ConnectionPermit,
    ) -> Result<R::Output, StoreError> {
        let deadline = context.deadline;
        let queued = permit.requested_at;
        prepare(request, deadline).await?;
        // If queueing and encoding have used over half of the time, report a timeout as an overload of the
        // gateway, not as a slow statement or an unavailable database.
        let was_mostly_queued = queued.elapsed() > (deadline - queued) / 2;
        match self.attempt(request, context, permit).await {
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
    async fn attempt<R: Request>(
        &self,
        request: &mut R,
        context: &RequestContext<'_>,
        permit: &ConnectionPermit,
    ) -> Result<R::Output, StoreError> {
        let deadline = context.deadline;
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
            if let Some(settings) = context.time_settings {
                session.use_time_settings(settings);
            }
            session.start_request(context.caller.clone());
            let result = self.supervise(request, &mut session, deadline).await;
            let result = match result {
                // Report the transaction timeout whatever the error is. The timeout may have interrupted a
                // follow-up query that was looking for the cause of another error.
                Some(Err(_)) if session.has_timed_out() => {
                    return Err(DatabaseError::TransactionTimeout.into());
                }
                Some(result) if !session.may_be_running() => result,
                unconfirmed => {
                    return Err(Box::pin(self.terminate_session(
                        &*request,
                        session,
                        unconfirmed.and_then(Result::err),
                        deadline,
                    ))
                    .await);
                }
            };
            let has_outdated_plan = session.take_outdated_plan();
            if replaced == Some(SessionFault::OutdatedPlan) {
                permit.record_plan_retry(&context.names, &session, has_outdated_plan);
            }
            let fault = if session.was_stale() {
                Some(SessionFault::Stale)
            } else if has_outdated_plan && permit.may_retry_outdated_plan(&context.names) {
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
                prepare(request, deadline).await?;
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
        request: &mut R,
        session: &mut RequestSession,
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
            result = request.attempt(session) => result,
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

async fn prepare(request: &mut impl Request, deadline: Instant) -> Result<(), DatabaseError> {
    timeout_at(deadline, request.prepare())
        .await
        .map_err(|_| DatabaseError::Overloaded)
}

/// Returns the error for a server that has not responded before the deadline.
pub(crate) fn no_answer() -> DatabaseError {
    DatabaseError::Unavailable(NO_ANSWER.into())
}
