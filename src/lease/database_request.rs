//! One client's request for a lease that the database grants: its repetition, and its cleanup.
//!
//! A request without an answer may still arrive and acquire the fence. So it is repeated once, with the same
//! nonce. Unless the caller gets the lease in the end, the request is undone in the background.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};

use super::{LeaseGrant, Locks, kind::Acquire, options::TTL_RANGE};
use crate::{
    background_release::{self, UndoGuard},
    clock::Moment,
    database::{DatabaseError, queue_deadline, with_queue_deadline},
    error::Error,
    fence::{AcquireRequest, Acquisition},
    lock::{QueuePlace, Term},
    name::FenceName,
    token::Nonce,
};

/// The longest delay of a request: the server closes a connection whose client has been silent for a minute.
const MAX_REQUEST_DELAY: Duration = Duration::from_secs(60);

/// Undoes a request when it is dropped.
type Undo = UndoGuard<BoxFuture<'static, ()>>;

/// The response to a [`DatabaseRequest`].
pub(super) enum Response {
    Granted(LeaseGrant),
    /// Other clients have had the fence since the last request, and may have released it.
    Changed,
    /// The fence is not free. The database advises this pause.
    Held(Duration),
    /// The holder has a token from a plain `fencegate.take`, which does not expire. The text names it.
    HeldWithoutEnd(String),
}

pub(super) struct DatabaseRequest<'a> {
    locks: &'a Locks,
    asked: &'a Acquire,
    request: AcquireRequest,
    give_up: Moment,
    place: Arc<QueuePlace>,
    /// Undoes all requests that got no answer: they have the same nonce.
    unanswered: Option<Undo>,
}

impl<'a> DatabaseRequest<'a> {
    pub(super) async fn new(
        locks: &'a Locks,
        fence: &FenceName,
        asked: &'a Acquire,
        give_up: Moment,
        place: QueuePlace,
    ) -> Result<Self, Error> {
        let request = AcquireRequest {
            fence: fence.clone(),
            slots: asked.kind.slots(),
            ttl: asked.options.ttl,
            once: asked.kind.reservation(),
            label: asked.options.label.clone(),
            nonce: asked.options.nonce.clone().unwrap_or_else(Nonce::random),
            over: match asked.kind.slots() {
                None => locks.states.get(&*locks.fences, fence).await?.number,
                Some(_) => 0,
            },
            waits: None,
        };
        Ok(Self {
            locks,
            asked,
            request,
            give_up,
            place: place.into(),
            unanswered: None,
        })
    }

    pub(super) fn nonce(&self) -> &Nonce {
        &self.request.nonce
    }

    /// Sends the request, and once more if its answer is lost: the connection may have gone silent, and a new
    /// one may work. With `keeps_place` the client stays in the database's queue, unless its wait is over.
    ///
    /// # Errors
    /// [`Error::Held`] if a request that was sent after the end of the wait is not granted.
    pub(super) async fn send(&mut self, keeps_place: bool) -> Result<Response, Error> {
        // A caller that chose the nonce repeats the request by itself.
        let may_repeat = self.asked.options.nonce.is_none() && !self.give_up.has_passed();
        match self.send_once(keeps_place).await {
            Err(unknown @ Error::Database(DatabaseError::OutcomeUnknown(_))) if may_repeat => {
                match self.send_once(keeps_place).await {
                    // This error would say that nothing was changed.
                    Err(Error::Database(_)) => Err(unknown),
                    response => response,
                }
            }
            response => response,
        }
    }

    async fn send_once(&mut self, keeps_place: bool) -> Result<Response, Error> {
        let (sent, is_last) = (Moment::now(), self.give_up.has_passed());
        self.request.waits = (!self.asked.options.wait.is_zero()).then_some(keeps_place && !is_last);
        let response = match self.acquire().await {
            Ok(Acquisition::Granted(fence, token)) => {
                let mut term = Term::new(sent, self.request.ttl);
                // After a slow response, the work must not begin with a lease that seems lost.
                if term.is_renewal_due() {
                    match self.locks.renew(&fence, &token).await {
                        Err(Error::LeaseLost) => return Ok(Response::Changed),
                        // After another error, the holder's renewals try again.
                        renewed => term = renewed.unwrap_or(term),
                    }
                }
                if let Some(undo) = self.unanswered.take() {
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
            Err(Error::Database(DatabaseError::LockedElsewhere(cause))) if !is_last => {
                Response::HeldWithoutEnd(cause)
            }
            Err(error) => return Err(error),
        };
        match is_last {
            true => Err(self.locks.held(&self.request.fence).await),
            false => Ok(response),
        }
    }

    /// Calls the database. Keeps the [`Undo`] of a request that may have got a lease.
    async fn acquire(&mut self) -> Result<Acquisition, Error> {
        let (fences, request, place) = (
            self.locks.fences.clone(),
            self.request.clone(),
            self.place.clone(),
        );
        let is_undone = self.asked.options.nonce.is_none();
        let mut undo = is_undone.then(|| Undo::new(undo(self.locks.clone(), request.clone()).boxed()));
        let deadline = queue_deadline();
        // Also if the caller goes away: the database would execute a dropped request all the same, perhaps
        // only when the fence is free, and after it was undone.
        let (acquired, undo) = background_release::complete(async move {
            let acquired = with_queue_deadline(deadline, fences.acquire(&request)).await;
            // A caller that repeats its request waits until then. Otherwise this one could acquire again,
            // after the caller has released.
            drop(place);
            let is_refused = matches!(
                acquired,
                Ok(Acquisition::NotGranted { .. })
                    | Err(Error::Database(
                        DatabaseError::LockedElsewhere(_) | DatabaseError::Conflict(_)
                    ))
            );
            if let Some(undo) = undo.take_if(|_| is_refused) {
                undo.disarm();
            }
            (acquired, undo)
        })
        .await;
        if let Some(earlier) = undo.and_then(|undo| self.unanswered.replace(undo)) {
            earlier.disarm();
        }
        acquired
    }
}

/// Repeats a request, which returns the same lease, and releases that.
async fn undo(locks: Locks, request: AcquireRequest) {
    let (expiry, latest_arrival) = (Moment::now() + request.ttl, Moment::now() + MAX_REQUEST_DELAY);
    // A lease that the request has acquired keeps its own TTL.
    let request = AcquireRequest {
        ttl: *TTL_RANGE.start(),
        waits: request.waits.and(Some(false)),
        ..request
    };
    let fence = &request.fence;
    let release = || async {
        match locks.fences.acquire(&request).await? {
            Acquisition::Granted(fence, token) => locks.release_as(&fence, &token, true).await.map(drop),
            // The request may still arrive, and would pass when the present holder has released the fence.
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
