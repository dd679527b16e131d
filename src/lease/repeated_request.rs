//! Retries of an acquisition whose response was lost. They have the caller's nonce.
//!
//! A retry gets the lease of the earlier attempt, or an error. It fails with [`Error::Held`] only if another
//! client is known to hold the fence: otherwise a job would be skipped that no client runs.
//!
//! The database recognizes a nonce by itself. A lock service knows only the lock's owner, which depends on
//! the server run, so after a restart of the database it takes a retry for another client.

use std::{sync::Arc, time::Duration};

use super::{AcquireOptions, LeaseGrant, LeaseKind, Locks, kind::AcquireParams};
use crate::{
    database::DatabaseError,
    error::Error,
    lock::{Attempt, LockRequest, LockService, Poll, RequestTimeout, Term},
    runtime::clock::Moment,
    types::{
        name::FenceName,
        token::{Secret, Token},
    },
};

/// How long the holder of a lock may take to get its token. A takeover waits up to four seconds for writers.
const MAX_EXCHANGE_TIME: Duration = Duration::from_secs(5);

/// A request that gets its lock within this time does not query the database for an earlier lease.
const EARLIER_RUN_DELAY: Duration = Duration::from_millis(250);

/// The cause of the [`DatabaseError::Conflict`] of a request that cannot tell who holds its lock.
pub(crate) const LOCK_WITHOUT_TOKEN: &str = "the lock is held without a token, and its label does not tell \
    it from an earlier attempt of this request. Clients with distinct labels avoid this error";

/// What kept a request from its lock.
enum Occupant {
    /// The lease of an earlier attempt, which has been renewed.
    OwnLease(LeaseGrant),
    OtherClient,
    /// A lock without a token, which may be that of an earlier attempt. Or the holder has left.
    Unknown,
}

impl Locks {
    /// Returns the token that an earlier request with the caller's nonce has got, if it is still current.
    /// This extends the expiry time in the fence's row: always on Postgres, elsewhere only with `lock_ttl`.
    pub(super) async fn repeated_token(
        &self,
        fence: &FenceName,
        options: &AcquireOptions,
        lock_ttl: Option<Duration>,
        attempt: &Attempt,
    ) -> Result<Option<Token>, Error> {
        match &options.nonce {
            Some(nonce) => {
                self.fences
                    .repeat_grant(fence, nonce, lock_ttl, attempt.queue_deadline)
                    .await
            }
            None => Ok(None),
        }
    }

    /// Returns whether an earlier request with the caller's nonce has acquired the lock. If that lock has no
    /// token yet, this renews it.
    pub(super) async fn is_repeated(
        &self,
        fence: &FenceName,
        options: &AcquireOptions,
        attempt: &Attempt,
    ) -> Result<bool, Error> {
        let token = self.repeated_token(fence, options, None, attempt).await?;
        if token.is_some() {
            return Ok(true);
        }
        let (Some(service), Some(nonce)) = (&self.service, &options.nonce) else {
            return Ok(false);
        };
        // The lock may have no token yet. It can get one only in the server run of its request.
        let state = self
            .states
            .get(&*self.fences, fence, attempt.queue_deadline)
            .await?;
        let owner = Secret::new(nonce, &state.server_run).owner();
        match service.renew(fence, &owner, attempt.request_timeout).await {
            Err(Error::LeaseLost) => Ok(false),
            renewed => renewed.map(|_| true),
        }
    }

    /// Returns the lease from before a restart of the database, if this request would wait for its lock.
    pub(super) async fn lease_of_earlier_run(
        &self,
        service: &Arc<dyn LockService>,
        request: &LockRequest,
        options: &AcquireOptions,
        attempt: &Attempt,
    ) -> Result<Option<LeaseGrant>, Error> {
        tokio::time::sleep(EARLIER_RUN_DELAY).await;
        let sent = Moment::now();
        match self
            .repeated_token(&request.fence, options, Some(options.ttl), attempt)
            .await?
        {
            Some(token) if token.secret.owner() != request.owner => {
                renew_lock(service, &request.fence, token, sent, attempt.request_timeout).await
            }
            _ => Ok(None),
        }
    }

    /// Undoes a request that the caller has given up on: repeats it without waiting, and releases the lease
    /// that this returns. So if the fence is free, this acquires it for a moment.
    #[doc(hidden)]
    pub async fn undo_acquisition(
        &self,
        fence: &FenceName,
        kind: LeaseKind,
        options: &AcquireOptions,
    ) -> Result<(), Error> {
        let options = AcquireOptions {
            wait: Duration::ZERO,
            ..options.clone()
        };
        match self
            .acquire_grant_as(fence, kind.for_undo(), options, RequestTimeout::DEFAULT)
            .await
        {
            Ok(Ok(grant)) => self.release_as(&grant.fence, &grant.token, true).await.map(drop),
            Ok(Err(_)) | Err(Error::Held { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Checks the error `held` of a request with a nonce. Fails with it if another client holds the fence,
    /// and with a conflict if the holder stays unknown. Otherwise returns the lease.
    pub(super) async fn confirm_held(
        &self,
        service: &Arc<dyn LockService>,
        fence: &FenceName,
        params: &AcquireParams,
        mut held: Error,
        attempt: &Attempt,
    ) -> Result<LeaseGrant, Error> {
        let (give_up, mut pauses) = (Moment::now() + MAX_EXCHANGE_TIME, Poll::pauses());
        let mut retry = params.clone();
        retry.options.wait = Duration::ZERO;
        loop {
            match self
                .find_occupant(service, fence, &params.options, attempt)
                .await?
            {
                Occupant::OwnLease(grant) => return Ok(grant),
                Occupant::OtherClient => return Err(held),
                Occupant::Unknown if give_up.has_passed() => {
                    return Err(DatabaseError::Conflict(LOCK_WITHOUT_TOKEN.into()).into());
                }
                Occupant::Unknown => Poll::default().pause(pauses.next_pause(), attempt).await,
            }
            held = match self.queue_for_fence(fence, &retry, attempt).await {
                Err(held @ Error::Held { .. }) => held,
                acquired => return acquired,
            };
        }
    }

    async fn find_occupant(
        &self,
        service: &Arc<dyn LockService>,
        fence: &FenceName,
        options: &AcquireOptions,
        attempt: &Attempt,
    ) -> Result<Occupant, Error> {
        // The row first: an earlier attempt that gets its token just now must not count as another client.
        let found = self.fences.fence(fence).await?;
        let is_in_use = found
            .is_some_and(|found| found.is_held && found.expires_in.is_some() || found.reserved_for.is_some());
        let sent = Moment::now();
        match self
            .repeated_token(fence, options, Some(options.ttl), attempt)
            .await?
        {
            None if is_in_use => return Ok(Occupant::OtherClient),
            None => {}
            Some(token) => {
                if let Some(grant) = renew_lock(service, fence, token, sent, attempt.request_timeout).await? {
                    return Ok(Occupant::OwnLease(grant));
                }
            }
        }
        // All attempts have the same label.
        let status = service.status(fence, attempt.request_timeout).await?;
        Ok(match status.holder {
            Some(holder) if holder.is_external || holder.label != options.label => Occupant::OtherClient,
            _ => Occupant::Unknown,
        })
    }
}

/// Renews the lock of a token that the database has confirmed since `sent`. Returns `None` if the lock is
/// over.
async fn renew_lock(
    service: &Arc<dyn LockService>,
    fence: &FenceName,
    token: Token,
    sent: Moment,
    timeout: RequestTimeout,
) -> Result<Option<LeaseGrant>, Error> {
    match service.renew(fence, &token.secret.owner(), timeout).await {
        Err(Error::LeaseLost) => Ok(None),
        renewed => Ok(Some(LeaseGrant {
            fence: fence.clone(),
            token,
            term: Term::new(sent, renewed?.ttl),
        })),
    }
}
