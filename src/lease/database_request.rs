//! One client's request for a lease that the database grants, with its retry and its cleanup.
//!
//! A request that got no response may still arrive and acquire the fence. So it is retried once, with the
//! same nonce. If the caller does not get the lease in the end, a background task undoes the request. A
//! caller that chose the nonce is responsible for both steps itself.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};

use super::{LeaseGrant, Locks, kind::AcquireParams, options::TTL_RANGE};
use crate::{
    database::{DatabaseError, QueueDeadline},
    error::Error,
    fence::{AcquireRequest, Acquisition},
    lock::{Attempt, QueuePlace, Term},
    runtime::{
        background_release::{self, UndoGuard},
        clock::Moment,
    },
    types::{name::FenceName, token::Nonce},
};

/// The longest delay of a request: TCP keepalives close a connection whose client is unreachable for so long.
const MAX_REQUEST_DELAY: Duration = Duration::from_secs(60);

/// Undoes a request when it is dropped.
type Undo = UndoGuard<BoxFuture<'static, ()>>;

/// The response to a [`DatabaseRequest`].
pub(super) enum Response {
    Granted(LeaseGrant),
    /// Other clients have had the fence since the last request, and may have released it. Or the granted
    /// lease was lost before its first renewal.
    Changed,
    /// The fence is not free. The database advises this pause.
    Held(Duration),
    /// The holder has a token from a plain `fencegate.take`, which does not expire. The string is the
    /// database's message about that holder.
    HeldWithoutExpiry(String),
}

pub(super) struct DatabaseRequest<'a> {
    locks: &'a Locks,
    params: &'a AcquireParams,
    attempt: &'a Attempt,
    request: AcquireRequest,
    give_up: Moment,
    place: Arc<QueuePlace>,
    /// Undoes the requests that may have acquired a lease. One guard covers them all, because they have the
    /// same nonce.
    pending_undo: Option<Undo>,
}

impl<'a> DatabaseRequest<'a> {
    pub(super) async fn new(
        locks: &'a Locks,
        fence: &FenceName,
        params: &'a AcquireParams,
        give_up: Moment,
        place: QueuePlace,
        attempt: &'a Attempt,
    ) -> Result<Self, Error> {
        let deadline = attempt.queue_deadline;
        let request = AcquireRequest {
            fence: fence.clone(),
            slots: params.kind.slots(),
            ttl: params.options.ttl,
            once: params.kind.reservation(),
            label: params.options.label.clone(),
            nonce: params.options.nonce.clone().unwrap_or_else(Nonce::random),
            over: match params.kind.slots() {
                None => locks.states.get(&*locks.fences, fence, deadline).await?.number,
                Some(_) => 0,
            },
            waits: None,
        };
        Ok(Self {
            locks,
            params,
            attempt,
            request,
            give_up,
            place: place.into(),
            pending_undo: None,
        })
    }

    pub(super) fn nonce(&self) -> &Nonce {
        &self.request.nonce
    }

    /// Sends the request. Retries once if the response is lost, because a new connection may work. A request
    /// that is sent after the end of the wait, or with a wait of zero, is not retried. With `stays_queued`,
    /// the client keeps its position in the database's queue until its wait times out.
    ///
    /// # Errors
    /// [`Error::Held`] instead of `Response::Held`, if the request was sent after the end of the wait.
    pub(super) async fn send(&mut self, stays_queued: bool) -> Result<Response, Error> {
        // A caller that chose the nonce does its own retries.
        let may_retry = self.params.options.nonce.is_none() && !self.give_up.has_passed();
        match self.send_once(stays_queued).await {
            Err(unknown @ Error::Database(DatabaseError::OutcomeUnknown(_))) if may_retry => {
                match self.send_once(stays_queued).await {
                    // Keep the first error. The second could imply that nothing has changed, although the
                    // first request may have acquired the lease.
                    Err(Error::Database(_)) => Err(unknown),
                    response => response,
                }
            }
            response => response,
        }
    }

    async fn send_once(&mut self, stays_queued: bool) -> Result<Response, Error> {
        let (sent, is_last_attempt) = (Moment::now(), self.give_up.has_passed());
        self.request.waits =
            (!self.params.options.wait.is_zero()).then_some(stays_queued && !is_last_attempt);
        let response = match self.acquire().await {
            Ok(Acquisition::Granted(fence, token)) => {
                let mut term = Term::new(sent, self.request.ttl);
                // The TTL counts from `sent`. After a slow response, renew first, so that the caller does not
                // start with a lease that is near or past its deadline.
                if term.is_renewal_due() {
                    match self.locks.renew_with(&fence, &token, self.attempt).await {
                        Err(Error::LeaseLost) => return Ok(Response::Changed),
                        // After another error, the holder's renewals try again.
                        renewed => term = renewed.unwrap_or(term),
                    }
                }
                if let Some(undo) = self.pending_undo.take() {
                    undo.disarm();
                }
                self.locks.states.set_number(&fence, token.number);
                return Ok(Response::Granted(LeaseGrant { fence, token, term }));
            }
            Ok(Acquisition::NotGranted { number, .. }) if number != self.request.over => {
                self.locks.states.set_number(&self.request.fence, number);
                self.request.over = number;
                return Ok(Response::Changed);
            }
            Ok(Acquisition::NotGranted { pause, .. }) => Response::Held(pause),
            // A transaction of the last holder is still open.
            Err(Error::Database(DatabaseError::Conflict(_))) if !self.give_up.has_passed() => {
                Response::Held(Duration::ZERO)
            }
            Err(Error::Database(DatabaseError::LockedElsewhere(cause))) if !is_last_attempt => {
                Response::HeldWithoutExpiry(cause)
            }
            Err(error) => return Err(error),
        };
        if is_last_attempt {
            Err(self.locks.held_error(&self.request.fence).await)
        } else {
            Ok(response)
        }
    }

    /// Calls the database. Keeps the [`Undo`] of a request that may have got a lease.
    async fn acquire(&mut self) -> Result<Acquisition, Error> {
        let (fences, request, place) = (
            self.locks.fences.clone(),
            self.request.clone(),
            self.place.clone(),
        );
        let needs_undo = self.params.options.nonce.is_none();
        let mut undo = needs_undo.then(|| Undo::new(undo(self.locks.clone(), request.clone()).boxed()));
        let deadline = self.attempt.queue_deadline;
        // Finish the request even if this future is dropped. The database would still execute a dropped
        // request, possibly after the undo, and that lease would stay until it expires.
        let (acquired, undo) = background_release::complete(async move {
            let acquired = fences.acquire(&request, deadline).await;
            // Leave the local queue only now, so that a retry waits for this request. Otherwise this request
            // could acquire the fence again after the caller has released the retry's lease.
            drop(place);
            let is_refused = matches!(
                acquired,
                Ok(Acquisition::NotGranted { .. })
                    | Err(Error::Database(
                        DatabaseError::LockedElsewhere(_)
                            | DatabaseError::Conflict(_)
                            | DatabaseError::Untranslatable(_)
                    ))
            );
            if let Some(undo) = undo.take_if(|_| is_refused) {
                undo.disarm();
            }
            (acquired, undo)
        })
        .await;
        if let Some(earlier) = undo.and_then(|undo| self.pending_undo.replace(undo)) {
            earlier.disarm();
        }
        acquired
    }
}

/// Undoes a request: sends it again with the same nonce to get its token, and releases that lease.
async fn undo(locks: Locks, request: AcquireRequest) {
    let (expiry, latest_arrival) = (Moment::now() + request.ttl, Moment::now() + MAX_REQUEST_DELAY);
    // Request the minimum TTL, in case this call acquires a new lease and then fails to release it. In
    // Postgres, a lease from the original request keeps its own TTL.
    let request = AcquireRequest {
        ttl: *TTL_RANGE.start(),
        waits: request.waits.and(Some(false)),
        ..request
    };
    let fence = &request.fence;
    let release = || async {
        match locks.fences.acquire(&request, QueueDeadline::NONE).await? {
            Acquisition::Granted(fence, token) => locks.release_as(&fence, &token, true).await.map(drop),
            // The original request may still arrive, and would succeed once the current holder releases the
            // fence. Return an error, so that the undo is retried.
            Acquisition::NotGranted { number, .. }
                if number == request.over && !latest_arrival.has_passed() =>
            {
                Err(Error::Held {
                    fence: fence.clone(),
                    holder: None,
                })
            }
            Acquisition::NotGranted { .. } => Ok(()),
        }
    };
    background_release::retry_until(fence, expiry, release).await;
}
