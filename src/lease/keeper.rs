//! Leases whose lock is renewed by something else: an enclosing `fencegate run`, or the application itself.
//!
//! In place of a renewal, such a lease checks that its token is still current.

use std::{fmt, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;

use super::{DEFAULT_TTL, Lease, LeaseGrant, Locks, OuterLeases, default_label, kind::AcquireParams};
use crate::{
    database::QueueDeadline,
    error::{Error, RefusalReason},
    fence::{TakeCondition, TakeRequest},
    lock::{QueuePlace, Term},
    runtime::clock::Moment,
    types::{
        name::{FenceName, NameError},
        token::{Nonce, Token},
    },
};

/// How long the application's `renew` function may take.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a lease from [`Locks::take`] checks its token. A successor does not wait for it to expire.
pub(super) const TAKEN_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// The lock service of [`Locks::take`], in the history.
const SERVICE_NAME: &str = "external";

/// What keeps the lock of a lease.
pub(super) enum Keeper {
    /// `fencegate run`, which also releases it. Until the lease ends here, its place in the local queue keeps
    /// other tasks of this process waiting.
    OuterRun(Mutex<Option<QueuePlace>>),
    /// The application, which renews its external lock when this function is called.
    Program(Box<dyn Fn() -> BoxFuture<'static, Result<(), Error>> + Send + Sync>),
}

impl fmt::Debug for Keeper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OuterRun(_) => "OuterRun",
            Self::Program(_) => "Program",
        })
    }
}

impl Locks {
    /// Returns a lease, and so a fencing token, for an external lock that your application already holds.
    /// From now on, the database refuses the writes of that lock's earlier holders. You must keep renewing
    /// the lock, and release it after the lease.
    ///
    /// `renew` must renew the lock, and return whether you still hold it. It is called before the token is
    /// replaced, so that a late call cannot displace a newer holder. It is called again after a restart of
    /// the database server. Each call has a timeout of ten seconds.
    ///
    /// The lease checks its token once a second, and is lost when another client has taken the fence.
    /// It is also lost if the database is unreachable for 30 seconds.
    ///
    /// # Errors
    /// - [`Error::Name`] if `fence` is not a valid [`FenceName`].
    /// - [`Error::LeaseLost`] if `renew` returns `false`.
    /// - [`Error::LockServiceUnavailable`] if `renew` fails or times out.
    /// - [`Error::Held`] while the fence is reserved, for example by [`Locks::once`].
    /// - [`Error::Database`] if the database fails.
    ///
    /// # Cancel safety
    /// If you drop the future, the fence's token may or may not be replaced. A new token is not released in
    /// the background, and stays current until the next call replaces it.
    pub async fn take<N, F, E>(
        &self,
        fence: N,
        renew: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<Lease, Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
        F: Future<Output = Result<bool, E>> + Send + 'static,
        E: fmt::Display + 'static,
    {
        let fence: FenceName = fence.try_into().map_err(Into::into)?;
        let renew = move || require_held(renew()).boxed();
        loop {
            // Read the state before the renewal. If another client takes the fence after the renewal, the
            // state is then out of date, and the database rejects the request.
            let name = fence.clone();
            let before = self
                .call(move |locks| async move { locks.fences.state(&name, QueueDeadline::NONE).await })
                .await?;
            renew().await?;
            let name = fence.clone();
            let taken = self.call(move |locks| async move {
                let request = TakeRequest {
                    fence: &name,
                    before: &before,
                    condition: TakeCondition::Over(before.number),
                    nonce: &Nonce::random(),
                    service: SERVICE_NAME,
                    label: &default_label(),
                    once: None,
                    ttl: None,
                };
                locks.take_unless_reserved(&request).await
            });
            if let Some(token) = taken.await? {
                return Ok(self.kept_by(Keeper::Program(Box::new(renew)), fence, token, DEFAULT_TTL));
            }
        }
    }

    async fn take_unless_reserved(&self, request: &TakeRequest<'_>) -> Result<Option<Token>, Error> {
        if let Some(token) = self.fences.take(request, QueueDeadline::NONE).await? {
            return Ok(Some(token));
        }
        match self
            .fences
            .fence(request.fence)
            .await?
            .and_then(|found| found.reservation())
        {
            None => Ok(None),
            Some(reservation) => Err(Error::Held {
                fence: request.fence.clone(),
                holder: Some(Box::new(reservation)),
            }),
        }
    }

    /// Returns the lease of `fencegate run`, if that holds what the caller asks for, in this database. Only
    /// one task of this process has it at a time. Unless it is a slot, the caller waits for it, and gets
    /// `Error::Held` if its wait ends first.
    pub(super) async fn share_outer(
        &self,
        name: &FenceName,
        params: &AcquireParams,
    ) -> Result<Option<Lease>, Error> {
        for outer in OuterLeases::from_environment().innermost_first() {
            let fence = outer.fence.clone();
            let is_wanted = match params.kind.slots() {
                Some(limit) => name.slots(limit)?.contains(&fence),
                None => fence == *name,
            };
            if !is_wanted || !self.is_current(&fence, &outer.token).await? {
                continue;
            }
            params.check()?;
            if let Some(period) = params.kind.reservation()
                && !outer.covers_period(period)
            {
                return Err(Error::Option(format!(
                    "`fencegate run` holds {fence}, and only it can enforce the period: give it --once with \
                     at least this period, or --once-for"
                )));
            }
            // A slot is shared once. Further tasks compete for the other slots.
            let wait = params
                .kind
                .slots()
                .map_or(params.options.wait, |_| Duration::ZERO);
            match self.queues.first_place(&fence, Moment::now() + wait).await {
                Some(place) => {
                    let keeper = Keeper::OuterRun(Mutex::new(Some(place)));
                    return Ok(Some(self.kept_by(keeper, fence, outer.token, params.options.ttl)));
                }
                None if params.kind.slots().is_none() => return Err(self.held_error(&fence).await),
                None => {}
            }
        }
        Ok(None)
    }

    /// Returns whether the token is the current one of the fence in this database, also if it needs a renewal
    /// after a restart. No refusal is stored.
    #[doc(hidden)]
    pub async fn is_current(&self, fence: &FenceName, token: &Token) -> Result<bool, Error> {
        match self.fences.check(fence, &token.digest()).await {
            Err(Error::Refused(refusal)) => Ok(refusal.reason != RefusalReason::Stale),
            checked => checked.map(|()| true),
        }
    }

    fn kept_by(&self, keeper: Keeper, fence: FenceName, token: Token, ttl: Duration) -> Lease {
        let locks = Self {
            keeper: Some(Arc::new(keeper)),
            ..self.clone()
        };
        let term = Term::new(Moment::now(), ttl);
        Lease::start(locks, LeaseGrant { fence, token, term })
    }

    /// Checks the token of a lease that has a keeper. After a restart of the database server, also renews the
    /// application's external lock and its token.
    pub(super) async fn check_kept(
        &self,
        fence: &FenceName,
        token: &Token,
        ttl: Duration,
    ) -> Result<Term, Error> {
        let sent = Moment::now();
        match (
            self.fences.check(fence, &token.digest()).await,
            self.keeper.as_deref(),
        ) {
            (Err(error), _) if error.is_stale() => return Err(Error::LeaseLost),
            // The server was restarted.
            (Err(Error::Refused(_)), Some(Keeper::Program(renew))) => {
                renew().await?;
                self.fences.renew(fence, token, QueueDeadline::NONE).await?;
            }
            // `fencegate run` is going to renew it.
            (Err(Error::Refused(_)), _) => {}
            (checked, _) => checked?,
        }
        Ok(Term::new(sent, ttl))
    }
}

/// Waits for the program's renewal of its own lock.
async fn require_held<E: fmt::Display>(renewal: impl Future<Output = Result<bool, E>>) -> Result<(), Error> {
    let detail = match tokio::time::timeout(RENEWAL_TIMEOUT, renewal).await {
        Ok(Ok(true)) => return Ok(()),
        Ok(Ok(false)) => return Err(Error::LeaseLost),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("`renew` did not answer within {} s", RENEWAL_TIMEOUT.as_secs()),
    };
    Err(Error::LockServiceUnavailable {
        service: "of this program".into(),
        detail,
    })
}
