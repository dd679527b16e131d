//! Acquiring, renewing and releasing a fence: the protocol between the lock service and the database.
//!
//! Where the database itself grants leases, [`Fences::acquire`](crate::fence::Fences::acquire) does all of it at once. With another lock
//! service the order of the steps makes it safe:
//!
//! 1. Know the fence's state, from a query or an earlier one. A request that is delayed and arrives when the lock is long over names an old state, and is refused.
//! 2. Acquire the lock. Its deadline counts from before the request was sent, on the clock of this process.
//! 3. Take the fence under the lock's number, which is above those of all earlier locks. From here on no older holder can write.
//!    The row notes until when the lock lasts. If it has a reservation, or a living lease of another service,
//!    release the lock, wait for the end of that, and begin again.
//! 4. If the number is not above, the service has none, lost its history, or a newer holder exists. If the lock's deadline has not passed,
//!    take the fence over, on condition that it is still the one that was just read.
//! 5. If the deadline has passed meanwhile, release everything and begin again. Otherwise hand out the token.
//!
//! A caller that chose the nonce may have retried its request in another process, which got the same lock and
//! token. This process may learn of that late, after a pause. So it releases only a lock that has no token,
//! and on condition that no retry has got it. It releases a token only if the lock service says that the lock
//! is over.
//!
//! All steps of an attempt happen within one turn of [`admission`], which keeps crowds from delaying renewals.
//!
//! The clock decides only whether a holder is displaced needlessly, never whether two may write.

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use futures::StreamExt;
use tracing::Instrument;

use super::{
    LeaseGrant, Locks,
    database_request::{DatabaseRequest, Response},
    kind::Acquire,
    options::TTL_RANGE,
};
use crate::{
    SPAN_TARGET, background_release,
    clock::Moment,
    database::DatabaseError,
    error::Error,
    fence::{FenceState, Release, TakeCondition, TakeRequest},
    lock::{Lock, LockRequest, LockService, Poll, QueuePlace, Term, admission},
    name::FenceName,
    retry::random_part,
    token::{Nonce, Secret, Token},
};

/// The longest pause before the next attempt while a fence is reserved: an operator may end that.
const MAX_RESERVATION_PAUSE: Duration = Duration::from_secs(5);

/// The longest additional pause between two attempts while each of them has to open a connection.
const MAX_CONNECTION_PAUSE: Duration = Duration::from_secs(10);

/// While connections are short, a waiter with a longer pause than this closes its connection.
const MAX_CONNECTED_PAUSE: Duration = Duration::from_millis(100);

/// How often an acquisition begins again after its lock was lost, even if the wait is over.
const MAX_RESTARTS: u32 = 2;

/// How often a lock is offered for the fence's token, while other clients change the fence.
const MAX_TAKE_ATTEMPTS: u32 = 4;

impl Locks {
    /// Acquires the fence itself, and reserves it if that was requested.
    pub(super) async fn acquire_fence(
        &self,
        fence: &FenceName,
        asked: &Acquire,
    ) -> Result<LeaseGrant, Error> {
        asked.check()?;
        let span =
            tracing::debug_span!(target: SPAN_TARGET, "acquire", %fence, lock_service = %self.service_name());
        let acquisition = async {
            match (self.queue_for_fence(fence, asked).await, &self.service) {
                (Err(held @ Error::Held { .. }), Some(service)) if asked.options.nonce.is_some() => {
                    Box::pin(self.confirm_held(service, fence, asked, held)).await
                }
                (acquired, _) => acquired,
            }
        };
        let admitted = self.admission.run(asked.options.wait, acquisition);
        admitted.instrument(span).await
    }

    /// Waits in the local queue, and then for the lock.
    pub(super) async fn queue_for_fence(
        &self,
        fence: &FenceName,
        asked: &Acquire,
    ) -> Result<LeaseGrant, Error> {
        let options = &asked.options;
        let give_up = Moment::now() + options.wait;
        // Before the local queue: a first waiter that has not even begun would make the fence look held.
        admission::take_turn().await?;
        let is_repeated = async {
            let is_repeated = matches!(self.is_repeated(fence, options).await, Ok(true));
            if !is_repeated && !give_up.has_passed() {
                admission::give_up_turn();
            }
            is_repeated
        };
        let place = tokio::select! {
            biased;
            Some(place) = self.queues.first_place(fence, give_up) => Some(place),
            // Otherwise the caller would wait for its own lease, behind clients that wait for it, too.
            true = is_repeated => Some(self.queues.place(fence)),
            // The first waiter may be an earlier attempt of the caller, so the database decides.
            else => (options.nonce.is_some() && self.service.is_none()).then(|| self.queues.place(fence)),
        };
        admission::take_turn().await?;
        let Some(place) = place else {
            return Err(self.held(fence).await);
        };
        // Boxed, because of many waiters only the first gets here. The others need no memory for it.
        match &self.service {
            None => Box::pin(self.acquire_from_database(fence, asked, give_up, place)).await,
            Some(service) => {
                Box::pin(self.acquire_from_service(service, fence, asked, give_up, &place)).await
            }
        }
    }

    /// Waits for a lease that the database itself grants.
    pub(super) async fn acquire_from_database(
        &self,
        fence: &FenceName,
        asked: &Acquire,
        give_up: Moment,
        place: QueuePlace,
    ) -> Result<LeaseGrant, Error> {
        let (poll, mut pauses, warning) = (place.poll(), Poll::queue_pauses(), Once::new());
        admission::take_turn().await?;
        let mut request = DatabaseRequest::new(self, fence, asked, give_up, place).await?;
        // Subscribe before asking, so that no release is missed in between.
        let mut notifications = self.fences.notifications(request.nonce());
        let mut keeps_place = true;
        loop {
            admission::take_turn().await?;
            let advised = match request.send(keeps_place).await? {
                Response::Granted(grant) => return Ok(grant),
                Response::Changed => {
                    // The turn of this waiter may be near.
                    pauses = Poll::queue_pauses();
                    continue;
                }
                Response::Held(pause) => pause,
                // Its holder may still release it.
                Response::HeldWithoutEnd(cause) => {
                    warning.call_once(|| {
                        tracing::warn!(%fence, cause, "waiting for a lock that does not expire here");
                    });
                    Duration::ZERO
                }
            };
            // The pauses grow while the fence keeps its holder. Slots have no number that would show a change.
            let mut pause = match asked.kind.slots() {
                Some(_) if !advised.is_zero() => advised,
                _ => advised.max(pauses.next_pause()),
            };
            if !keeps_place {
                pause += random_part(MAX_CONNECTION_PAUSE);
                (keeps_place, pauses) = (true, Poll::queue_pauses());
            } else if pause > MAX_CONNECTED_PAUSE && self.fences.is_short_of_connections() {
                // Give up the place before the connection: an absent waiter would hold up all behind it.
                let Some(absence) = self.fences.suspend_waiter(fence, request.nonce()).await else {
                    keeps_place = false;
                    continue;
                };
                pause = absence;
            }
            tokio::select! {
                () = poll.pause(pause.min(give_up.remaining())) => {}
                _ = notifications.next() => {}
            }
        }
    }

    async fn acquire_from_service(
        &self,
        service: &Arc<dyn LockService>,
        fence: &FenceName,
        asked: &Acquire,
        give_up: Moment,
        place: &QueuePlace,
    ) -> Result<LeaseGrant, Error> {
        let (options, is_reserved) = (&asked.options, asked.kind.reservation().is_some());
        let mut restarts = 0;
        let mut pauses = Poll::pauses();
        loop {
            admission::take_turn().await?;
            // A new one for each attempt, so that late requests of an earlier attempt do not affect this one.
            let nonce = options.nonce.clone().unwrap_or_else(Nonce::random);
            let before = self.states.get(&*self.fences, fence).await?;
            let secret = Secret::new(&nonce, &before.server_run);
            let request = LockRequest {
                label: options.label.clone(),
                database: self.fences.database_id().await?,
                wait: give_up.remaining(),
                poll: place.poll(),
                ..LockRequest::new(fence.clone(), secret.owner(), options.ttl)
            };
            let acquired = tokio::select! {
                biased;
                acquired = service.acquire(&request) => acquired,
                Ok(Some(grant)) = self.lease_of_earlier_run(service, &request, options),
                    if options.nonce.is_some() => return Ok(grant),
            };
            let lock = match acquired {
                Err(held @ Error::Held { .. }) => return Err(self.unless_obstacle(fence, held).await),
                lock => lock?,
            };
            // If the caller goes away, or the exchange fails, the lock is released. A caller that chose the nonce will
            // request this lock again.
            let release_on_drop = options.nonce.is_none().then(|| {
                let (locks, fence, secret) = (self.clone(), fence.clone(), secret.clone());
                let expiry = Moment::now() + lock.term.ttl;
                background_release::UndoGuard::new(async move {
                    let release = || locks.release_lock(&fence, &secret, is_reserved);
                    background_release::retry_until(&fence, expiry, release).await;
                })
            });
            let exchanged = self
                .exchange_lock(service, &request, &nonce, before, lock, asked)
                .await;
            let (exchanged, obstacle) = match unless_writers_remain(exchanged, give_up) {
                Err(error @ Error::Held { .. }) => (None, Some(error)),
                exchanged => (exchanged?, None),
            };
            let has_token = exchanged.is_some();
            if let Some(grant) = exchanged {
                if !grant.term.deadline.has_passed() {
                    if let Some(release_on_drop) = release_on_drop {
                        release_on_drop.disarm();
                    }
                    return Ok(grant);
                }
                if options.nonce.is_none() || is_token_unused(&**service, &request, lock, is_reserved).await?
                {
                    self.fences.release(fence, &grant.token, Release::Unused).await?;
                }
            }
            // The lock was lost or released by force, the database server was restarted, or the last holder's transaction is still open:
            // nothing was promised yet.
            if let Some(release_on_drop) = release_on_drop {
                if self.release_lock(fence, &secret, is_reserved).await.is_ok() {
                    release_on_drop.disarm();
                }
            } else if !has_token && let Err(error) = service.abandon(&request).await {
                tracing::debug!(%fence, %error, "lock not released: it stays until it expires");
            }
            if let Some(error) = obstacle {
                if give_up.has_passed() {
                    return Err(error);
                }
                self.wait_for_obstacle(fence, give_up, place.poll()).await?;
                continue;
            }
            restarts += 1;
            if restarts > MAX_RESTARTS {
                if give_up.has_passed() {
                    return Err(self.held(fence).await);
                }
                place.poll().pause(pauses.next_pause()).await;
            }
        }
    }

    /// Waits until the fence has no reservation, and no living lease of another service.
    ///
    /// The caller holds no lock meanwhile. If it died, its lock would keep all others out for a whole TTL.
    async fn wait_for_obstacle(&self, fence: &FenceName, give_up: Moment, poll: Poll) -> Result<(), Error> {
        let mut pauses = Poll::pauses();
        while let Some(found) = self.fences.fence(fence).await?
            && let Some(held) = self.obstacle_in(&found)
        {
            if give_up.has_passed() {
                return Err(held);
            }
            let mut pause = match found.reserved_for {
                Some(reserved_for) => reserved_for.min(MAX_RESERVATION_PAUSE),
                None => pauses.next_pause(),
            };
            if self.fences.is_short_of_connections() {
                pause += random_part(MAX_CONNECTION_PAUSE);
            }
            poll.pause(pause.min(give_up.remaining())).await;
            admission::take_turn().await?;
        }
        Ok(())
    }

    /// Releases a lock whose token no caller has. The fence may be reserved nevertheless.
    async fn release_lock(&self, fence: &FenceName, secret: &Secret, is_reserved: bool) -> Result<(), Error> {
        if is_reserved {
            let token = Token {
                number: self.fences.state(fence).await?.number,
                secret: secret.clone(),
            };
            self.fences.release(fence, &token, Release::Unused).await?;
        }
        match &self.service {
            Some(service) => service.release(fence, &secret.owner()).await.map(drop),
            None => Ok(()),
        }
    }

    /// Exchanges a lock for the current token of the fence. Returns `None` if the lock may be over: then the acquisition begins again.
    ///
    /// # Errors
    /// [`Error::Held`] if another client has reserved the fence, or has a living lease of another service.
    async fn exchange_lock(
        &self,
        service: &Arc<dyn LockService>,
        lock_request: &LockRequest,
        nonce: &Nonce,
        mut before: FenceState,
        lock: Lock,
        asked: &Acquire,
    ) -> Result<Option<LeaseGrant>, Error> {
        let (fence, mut term) = (&lock_request.fence, lock.term);
        let grant = |token, term| {
            Ok(Some(LeaseGrant {
                fence: fence.clone(),
                token,
                term,
            }))
        };
        // The token of a request that was sent before, if the fence has it. The number of the lock does not tell where it is not the token's.
        let repeated = async || {
            let token = self
                .repeated_token(fence, &asked.options, Some(lock.term.ttl))
                .await?;
            Ok::<_, Error>(token.filter(|token| token.secret.owner() == lock_request.owner))
        };
        if lock.number.is_none_or(|number| number < before.number)
            && let Some(token) = repeated().await?
        {
            return grant(token, term);
        }
        let mut condition = match lock.number {
            Some(number) => TakeCondition::Above(number),
            None => TakeCondition::Over(before.number),
        };
        for _ in 0..MAX_TAKE_ATTEMPTS {
            let request = TakeRequest {
                fence,
                before: &before,
                condition,
                nonce,
                service: service.name(),
                label: &lock_request.label,
                once: asked.kind.reservation(),
                ttl: Some(noted_ttl(term)),
            };
            if let Some(token) = self.fences.take(&request).await? {
                self.states.set_number(fence, token.number);
                return grant(token, term);
            }
            let now = self.states.read(&*self.fences, fence).await?;
            if let Some(token) = repeated().await? {
                return grant(token, term);
            }
            if now.server_run != before.server_run || term.deadline.has_passed() {
                return Ok(None);
            }
            if let Some(held) = self.obstacle(fence).await? {
                return Err(held);
            }
            if now.generation == before.generation {
                condition = match lock.number {
                    // An obstacle has ended just now.
                    Some(number) if number > now.number => TakeCondition::Above(number),
                    _ => TakeCondition::Over(now.number),
                };
            } else {
                // A lease was released by force: that of the last holder, or this one. Only the lock service can tell.
                match service.renew(fence, &lock_request.owner).await {
                    Ok(renewed) => term = renewed,
                    Err(Error::LeaseLost) => return Ok(None),
                    Err(error) => return Err(error),
                }
            }
            before = now;
        }
        Ok(None)
    }
}

/// Returns whether a token that came after its lock's deadline can be released, although the caller may have
/// retried the request in another process.
async fn is_token_unused(
    service: &dyn LockService,
    request: &LockRequest,
    lock: Lock,
    is_reserved: bool,
) -> Result<bool, Error> {
    // If locks have no numbers, even a retry with a new lock gets this token. A reservation must not stay,
    // though, or no client would run the job.
    if lock.number.is_none() && !is_reserved {
        return Ok(false);
    }
    match service.renew(&request.fence, &request.owner).await {
        Err(Error::LeaseLost) => Ok(true),
        renewed => renewed.map(|_| false),
    }
}

/// The TTL of a lock as the database accepts it. A lock service may grant a little more or less than asked.
pub(super) fn noted_ttl(term: Term) -> Duration {
    term.ttl.clamp(*TTL_RANGE.start(), *TTL_RANGE.end())
}

/// Returns `None` where an open transaction of the last holder was in the way, so that the acquisition goes on.
fn unless_writers_remain<T>(acquired: Result<Option<T>, Error>, give_up: Moment) -> Result<Option<T>, Error> {
    match acquired {
        Err(Error::Database(DatabaseError::Conflict(_))) if !give_up.has_passed() => Ok(None),
        acquired => acquired,
    }
}
