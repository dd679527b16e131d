//! Leases: holding a fence for a limited time.

mod acquisition;
pub(crate) mod context;
mod database_request;
mod external_lock;
#[cfg(feature = "postgres-base")]
mod fenced_pools;
mod force_release;
mod group;
mod jobs;
mod keeper;
mod kind;
mod label;
mod leader;
mod locks;
#[cfg(feature = "postgres-base")]
mod loss;
mod options;
mod outages;
mod outer_leases;
mod provider;
mod renewal;
mod repeated_request;
pub(crate) mod share;
mod slots;
mod state_cache;
mod status;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{runtime::Handle, time::timeout};
use tokio_util::sync::CancellationToken;

pub use force_release::ForcedRelease;
pub use group::LeaseGroup;
pub use jobs::{Run, RunOptions, Skip, SkipReason};
pub use kind::LeaseKind;
pub use label::default_label;
#[cfg(feature = "client-base")]
pub(crate) use locks::UNLIMITED_WAIT;
pub use locks::{LeaseGrant, Locks};
pub use options::{AcquireOptions, DEFAULT_TTL};
pub use outer_leases::{LEASES_VARIABLE, OuterLeases};
pub use provider::LeaseProvider;
use renewal::RenewedLease;
#[cfg(feature = "axum")]
pub(crate) use repeated_request::LOCK_WITHOUT_TOKEN;
pub use slots::MAX_SLOTS;
pub use status::DescribedFence;

use crate::{
    error::{Error, Refusal},
    fence::{
        Database, FencedTransaction, Isolation, Outcome, Release, Verdict,
        claim::{Claim, Claims, LeaseState},
    },
    lock::{Attempt, RequestTimeout, Term},
    runtime::{background_release, clock::Moment},
    types::{name::FenceName, token::Token},
};

/// How long [`Lease::release`] waits for open transactions of guarded pools.
const OPEN_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A lease on a fence that this process holds. It has the fencing token, and renews itself until it is
/// released, dropped or lost.
///
#[cfg_attr(feature = "postgres-base", doc = include_str!("lease_calls.md"))]
///
/// # How long it lasts
///
/// A lease renews itself on a thread of fencegate's own, so it lasts even while your application blocks its
/// runtime.
///
/// Its deadline is one TTL after the last successful renewal was *sent*, on a clock that keeps running while
/// the machine is suspended. If [`Lease::run`], [`Lease::lost`] or [`Lease::cancelled`] is watching the
/// lease, the lease is lost at the deadline, and they tell your work to stop. If nothing watches it, a later
/// renewal resumes the lease, unless another client has acquired the fence. In either case the database
/// refuses its writes as soon as another client holds the fence.
///
/// Under [`Locks::share`], these methods and [`Lease::is_lost`] also report a fence that has to move to
/// another worker. Such a lease can still write until its deadline.
///
/// Dropping a lease releases it in the background. [`Lease::release`] waits for the release, but leaves it to
/// the background in an outage.
///
/// # Leases from a gateway
///
/// `P` is the type that granted the lease: [`Locks`], or a client of the gateway. The errors on this page are
/// those of [`Locks`]. With a client, the methods that return `P::Error` return a `ClientError` instead.
///
/// A lease outlives the gateway that granted it, if any gateway responds before the deadline.
#[must_use = "dropping a lease releases it"]
pub struct Lease<P: LeaseProvider = Locks> {
    renewed: Arc<RenewedLease<P>>,
    released: AtomicBool,
}

impl<P: LeaseProvider> fmt::Debug for Lease<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.renewed.fmt(f)
    }
}

impl<P: LeaseProvider> Lease<P> {
    /// Wraps a granted lease, and starts to renew it in the background.
    #[doc(hidden)]
    pub fn start(provider: P, grant: LeaseGrant) -> Self {
        Self {
            renewed: RenewedLease::start(provider, grant),
            released: AtomicBool::new(false),
        }
    }

    /// Returns the provider that granted the lease.
    #[doc(hidden)]
    pub fn provider(&self) -> &P {
        &self.renewed.provider
    }

    /// Returns the name of the fence that this lease holds.
    pub fn fence(&self) -> &FenceName {
        &self.renewed.fence
    }

    /// Returns the fencing token. Pass it to another process that writes for you. Renewals do not change it.
    pub fn token(&self) -> &Token {
        &self.renewed.token
    }

    /// Returns the TTL of the latest grant or renewal. A lock service may grant more or less than you
    /// requested.
    pub fn ttl(&self) -> Duration {
        self.renewed.term.lock().ttl
    }

    /// Returns the time until the lease's deadline, which each renewal moves. Returns zero if the lease is
    /// lost.
    ///
    /// Unlike [`Lease::is_lost`], this does not end a lease whose deadline has passed.
    pub fn remaining(&self) -> Duration {
        if self.renewed.has_ended() {
            return Duration::ZERO;
        }
        self.renewed.term.lock().deadline.remaining()
    }

    /// Limits how long the lease is held, counted from its acquisition. Use it for a job that may hang.
    ///
    /// After `max_hold`, the lease is lost and is no longer renewed. The fence becomes free when you drop the
    /// lease, or after one more TTL at the latest.
    ///
    /// # Errors
    /// Returns [`Error::Option`] if `max_hold` is zero.
    pub fn set_max_hold(&self, max_hold: Duration) -> Result<(), Error> {
        if max_hold.is_zero() {
            return Err(Error::Option("max_hold has to be above zero".into()));
        }
        *self.renewed.hold_until.lock() = Some(self.renewed.started + max_hold);
        Ok(())
    }

    /// Returns whether the limit of [`Lease::set_max_hold`] has passed.
    #[doc(hidden)]
    pub fn is_held_too_long(&self) -> bool {
        self.renewed.is_held_too_long()
    }

    /// Returns the time until the limit of [`Lease::set_max_hold`], or `Duration::MAX` if there is no limit.
    #[doc(hidden)]
    pub fn remaining_hold(&self) -> Duration {
        self.renewed
            .hold_until
            .lock()
            .map_or(Duration::MAX, |end| end.remaining())
    }

    /// Returns whether the lease is lost, as far as this process knows. It sends no request.
    ///
    /// If the deadline has passed, this marks the lease as lost, so a late renewal cannot revive it.
    pub fn is_lost(&self) -> bool {
        self.renewed.is_lost() || self.renewed.stop_signal.is_cancelled()
    }

    /// Waits until the lease is lost. While you wait, a missed deadline ends the lease permanently.
    ///
    /// # Cancel safety
    /// Dropping the future only stops the wait, so you can use it in a `select!` loop.
    pub async fn lost(&self) {
        let _watcher = self.renewed.watch();
        self.renewed.stop_signal.cancelled().await;
    }

    /// Returns a cancellation token that is cancelled when the lease is lost or released. Pass it to the
    /// tasks that work under the lease.
    ///
    /// After this call, a missed deadline always ends the lease permanently.
    pub fn cancelled(&self) -> CancellationToken {
        // Keep the watcher forever, because the token may be awaited at any later time.
        std::mem::forget(self.renewed.watch());
        self.renewed.stop_signal.child_token()
    }

    /// Runs a future and returns its output. If the lease is lost first, the future is dropped.
    ///
    /// ```no_run
    /// # async fn example(lease: fencegate::Lease) -> Result<(), fencegate::Error> {
    /// # async fn send_reminders() {}
    /// lease.run(send_reminders()).await?; // stops sending after a loss
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::LeaseLost`] if the lease is lost before the future ends. If the lease has a fenced
    /// pool, a loss that is noticed when the future ends also gives this error, because the errors of that
    /// pool do not name the loss.
    ///
    /// # Cancel safety
    /// Dropping the returned future drops `future`. The lease stays held.
    pub async fn run<F: Future>(&self, future: F) -> Result<F::Output, P::Error> {
        let output = self.run_until_lost(future).await?;
        if self.has_lost_pool() {
            Err(P::lost())
        } else {
            Ok(output)
        }
    }

    /// Runs the work of a job or a leader. Then checks the fenced pools for a takeover, which the work may
    /// have seen only as a broken connection.
    async fn run_work<F: Future>(&self, work: F) -> Result<F::Output, P::Error> {
        let output = self.run_until_lost(work).await?;
        #[cfg(feature = "postgres-base")]
        self.diagnose_pools().await;
        Ok(output)
    }

    /// Returns whether a fenced pool of this lease may have failed because of a loss.
    fn has_lost_pool(&self) -> bool {
        #[cfg(feature = "postgres-base")]
        if !self.renewed.pools.lock().is_empty() {
            return self.renewed.is_lost();
        }
        false
    }

    async fn run_until_lost<F: Future>(&self, future: F) -> Result<F::Output, P::Error> {
        let future = context::holding(vec![(self.fence().clone(), self.token().clone())], future);
        tokio::select! {
            biased;
            () = self.lost() => Err(P::lost()),
            output = future => Ok(output),
        }
    }

    /// Renews the lease now, in addition to its automatic renewals.
    ///
    /// # Errors
    /// Returns [`Error::LeaseLost`] if the lease has ended. Returns [`Error::Database`] or
    /// [`Error::LockServiceUnavailable`] if a server fails. The automatic renewals then continue.
    ///
    /// # Cancel safety
    /// If you drop the future, this renewal may or may not take effect. The automatic renewals continue.
    pub async fn renew(&self) -> Result<(), P::Error> {
        self.renewed.renew_on_own_runtime().await
    }

    /// Fails if the lease has ended. Renews it first if its deadline has passed unnoticed.
    #[cfg(feature = "client-base")]
    pub(crate) async fn confirm(&self) -> Result<(), P::Error> {
        self.renewed.confirm().await
    }

    /// Marks the lease as lost, because its token was refused.
    #[cfg(feature = "client-base")]
    pub(crate) fn note_loss(&self) {
        self.renewed.stop();
    }

    /// Resumes a lost lease, if no other client has acquired the fence since. Returns a new `Lease` with the
    /// same token.
    ///
    /// Between the deadline and the response, another client may hold the fence. So use this only for work
    /// that the database guards, such as a command of `fencegate run`. If there is no response, stop the
    /// work.
    ///
    /// # Errors
    /// Returns [`Error::LeaseLost`] if the lease cannot be resumed. After an error of the database or the
    /// lock service, it is unknown whether another client holds the fence.
    ///
    /// # Cancel safety
    /// If you drop the future, the server may still renew the lease once. No further renewal follows.
    #[doc(hidden)]
    pub async fn resume(&self) -> Result<Self, P::Error>
    where
        P: Clone,
    {
        let lost = &self.renewed;
        lost.stop();
        if lost.is_held_too_long() {
            return Err(P::lost());
        }
        let term = lost
            .provider
            .resume_lease(&lost.fence, &lost.token, self.ttl())
            .await?;
        if term.deadline.has_passed() {
            return Err(P::lost());
        }
        // The resumed lease takes over the release, so dropping `self` must not release the token.
        self.released.store(true, Ordering::Relaxed);
        let grant = LeaseGrant {
            fence: lost.fence.clone(),
            token: lost.token.clone(),
            term,
        };
        let resumed = Self::start(lost.provider.clone(), grant);
        *resumed.renewed.hold_until.lock() = *lost.hold_until.lock();
        *resumed.renewed.outcome.lock() = *lost.outcome.lock();
        Ok(resumed)
    }

    /// Releases the lease. Its token can no longer write, and other clients can acquire the fence.
    ///
    /// ```no_run
    /// # async fn example(lease: fencegate::Lease) -> Result<(), fencegate::Error> {
    /// lease.release().await?; // the next holder need not wait for the TTL
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// An open transaction of a guarded or fenced pool can still commit. If it takes longer than a second,
    /// this returns, and the release follows in the background: after the transaction, or at the lease's
    /// deadline.
    ///
    /// If a server is unavailable, this logs a warning and returns `Ok`, because a retryable error would tell
    /// your caller to repeat work that has committed. The release is retried in the background until the lock
    /// has expired. If your program may exit meanwhile, await [`wait_for_releases`](crate::wait_for_releases)
    /// first.
    ///
    /// # Errors
    /// Returns an error only if a server rejects the release, for example [`Error::Database`] if the role
    /// lacks a privilege. Such an error is not retryable, and your committed writes stay.
    ///
    /// # Cancel safety
    /// If you drop the future, the lease is released in the background.
    pub async fn release(self) -> Result<(), P::Error> {
        let fence = self.fence().clone();
        match self.try_release().await {
            Err(error) if P::is_outage(&error) => {
                tracing::warn!(%fence, %error, "lease not released yet: retrying in the background");
                Ok(())
            }
            released => released,
        }
    }

    /// Releases the lease, and returns any error. After an error, `drop` retries in the background.
    async fn try_release(self) -> Result<(), P::Error> {
        let renewed = self.renewed.clone();
        let is_in_use = self.end() == LeaseState::Released && !renewed.transactions.is_empty();
        if is_in_use
            && timeout(OPEN_TRANSACTION_TIMEOUT, renewed.transactions.wait())
                .await
                .is_err()
            && !renewed.abandons_statements.load(Ordering::Relaxed)
        {
            return Ok(());
        }
        let release = async move { renewed.release().await };
        let released = background_release::run_on(self.provider().runtime(), release).await;
        self.released.store(released.is_ok(), Ordering::Relaxed);
        released
    }

    /// Releases the lease of a job, and reports the job's outcome. The [history](Locks::history) keeps the
    /// lease with this outcome, however short it was. A success becomes a failure if a write of a guarded
    /// pool is still open, and is not committed afterwards.
    ///
    /// # Errors
    /// Returns [`Error::Database`] or [`Error::LockServiceUnavailable`] if a server fails. Unlike
    /// [`Lease::release`], it also reports an outage. The error is that of the release, and not of your work:
    /// even if it is retryable, your committed writes stay, so do not repeat them. The release is retried in
    /// the background.
    ///
    /// For a scheduled run, this method waits for the database's verdict instead, and returns the errors that
    /// [`Lease::run_job`] lists.
    ///
    /// # Cancel safety
    /// If you drop the future, the lease is released in the background.
    pub async fn finish(self, outcome: Outcome) -> Result<(), P::Error> {
        if self.is_scheduled_run() {
            return self.finish_run(outcome).await.map_err(P::run_error);
        }
        self.set_outcome(outcome);
        self.try_release().await
    }

    /// Sets the outcome that the release reports, even if the lease is only dropped.
    #[doc(hidden)]
    pub fn set_outcome(&self, outcome: impl Into<Option<Outcome>>) {
        *self.renewed.outcome.lock() = outcome.into();
    }

    /// Stops the renewals before a release, and returns how the lease has ended. After a panic or a loss, the
    /// outcome defaults to a failure.
    fn end(&self) -> LeaseState {
        let ending = match self.renewed.state() {
            LeaseState::Held => self.renewed.end_as(LeaseState::Released),
            ending => ending,
        };
        if ending == LeaseState::Lost || std::thread::panicking() {
            self.renewed.outcome.lock().get_or_insert(Outcome::FAILED);
        }
        ending
    }
}

impl<P: LeaseProvider> Lease<P> {
    /// Begins a transaction that only the current holder can commit, at the isolation level read committed.
    ///
    /// `database` is a Postgres pool or an `SqliteFile` that has fencegate's tables. In Postgres, a `commit`
    /// statement inside the transaction fails, so call the transaction's method `commit`.
    ///
    /// ```no_run
    /// # async fn example(lease: fencegate::Lease, pool: sqlx::PgPool)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// let mut transaction = lease.begin(&pool).await?;
    /// sqlx::query("update invoice set paid = true where id = $1")
    ///     .bind(7)
    ///     .execute(&mut *transaction)
    ///     .await?;
    /// transaction.commit().await?; // refused if the lease is lost
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::LeaseLost`] if this process already knows that the lease has ended.
    /// - [`Error::Refused`] if the database refuses the token, for example because another one is current.
    /// - [`Error::Database`] if the database fails.
    /// - [`Error::LockServiceUnavailable`] if the lease has to be renewed first, and the lock service or the
    ///   gateway fails.
    ///
    /// # Cancel safety
    /// If you drop the future, a transaction that has already begun is rolled back. The lease stays held.
    pub async fn begin<D: Database>(&self, database: &D) -> Result<FencedTransaction<D::Transaction>, Error> {
        self.begin_with(database, Isolation::ReadCommitted).await
    }

    /// Like [`Lease::begin`], at another isolation level.
    ///
    /// Above read committed, Postgres may abort the transaction because it conflicts with another one. Then
    /// retry the whole transaction, for example with the crate `backon`:
    ///
    /// ```no_run
    /// # async fn example(lease: fencegate::Lease, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    /// use backon::{ExponentialBuilder, Retryable};
    /// let take_chair = async || {
    ///     let mut transaction = lease.begin_with(&pool, fencegate::Isolation::Serializable).await?;
    ///     sqlx::query("update stock set left_over = left_over - 1 where item = 'chair'")
    ///         .execute(&mut *transaction)
    ///         .await?;
    ///     transaction.commit().await
    /// };
    /// take_chair
    ///     .retry(ExponentialBuilder::default().with_jitter())
    ///     .when(fencegate::Error::is_retryable)
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Lease::begin`]. A conflict is an [`Error::Database`] for which
    /// [`Error::is_retryable`] is true.
    ///
    /// # Cancel safety
    /// If you drop the future, a transaction that has already begun is rolled back. The lease stays held.
    pub async fn begin_with<D: Database>(
        &self,
        database: &D,
        isolation: Isolation,
    ) -> Result<FencedTransaction<D::Transaction>, Error> {
        FencedTransaction::begin_under(database, self.claims(), isolation).await
    }

    pub(crate) fn claims(&self) -> Claims {
        Claims::from_iter([self.claim()])
    }

    fn claim(&self) -> Arc<dyn Claim> {
        self.renewed.clone()
    }
}

impl<P: LeaseProvider> Drop for Lease<P> {
    fn drop(&mut self) {
        let ending = self.end();
        if self.released.load(Ordering::Relaxed) {
            return;
        }
        let (renewed, term) = (self.renewed.clone(), *self.renewed.term.lock());
        background_release::spawn_on(&self.renewed.runtime, async move {
            if ending == LeaseState::Released {
                let mut patience = term.deadline.remaining();
                if renewed.abandons_statements.load(Ordering::Relaxed) {
                    patience = patience.min(OPEN_TRANSACTION_TIMEOUT);
                }
                let _ = timeout(patience, renewed.transactions.wait()).await;
            }
            let release = || renewed.release();
            background_release::retry_until(&renewed.fence, Moment::now() + term.ttl, release).await;
        });
    }
}

impl LeaseProvider for Locks {
    type Error = Error;

    fn runtime(&self) -> Option<&'static Handle> {
        self.runtime
    }

    fn hedges_renewals(&self) -> bool {
        self.service.is_some() && self.keeper.is_none()
    }

    fn max_renewal_pause(&self) -> Duration {
        match self.keeper.as_deref() {
            Some(keeper::Keeper::Program(_)) => keeper::TAKEN_CHECK_PAUSE,
            _ => Duration::MAX,
        }
    }

    async fn renew_lease(
        &self,
        fence: &FenceName,
        token: &Token,
        ttl: Duration,
        timeout: RequestTimeout,
    ) -> Result<Term, Error> {
        match self.keeper {
            Some(_) => self.check_kept(fence, token, ttl).await,
            None => self.renew_with(fence, token, &Attempt::exempt(timeout)).await,
        }
    }

    async fn resume_lease(&self, fence: &FenceName, token: &Token, ttl: Duration) -> Result<Term, Error> {
        match self.keeper {
            Some(_) => self.check_kept(fence, token, ttl).await,
            None => self.resume(fence, token, ttl).await,
        }
    }

    async fn release_lease(&self, fence: &FenceName, token: &Token) -> Result<(), Error> {
        let attempt = Attempt::exempt(RequestTimeout::DEFAULT);
        let release = self.release_both_at_once(fence, token, Release::Plain, &attempt);
        release.await.map(drop)
    }

    async fn finish_lease(&self, fence: &FenceName, token: &Token, outcome: Outcome) -> Result<(), Error> {
        self.finish(fence, token, outcome).await.map(drop)
    }

    async fn finish_scheduled_run(
        &self,
        fence: &FenceName,
        token: &Token,
        outcome: Outcome,
    ) -> Result<Verdict, Error> {
        match self.keeper.as_deref() {
            None => Ok(self.end_run(fence, token, outcome).await?.verdict),
            Some(keeper::Keeper::Program(_)) => Ok(self.fences.end_run(fence, token, outcome).await?.verdict),
            // The outer run keeps the lease, and gets the verdict.
            Some(keeper::Keeper::OuterRun(_)) => {
                self.finish(fence, token, outcome).await?;
                Ok(Verdict::without_reason(outcome == Outcome::Succeeded, outcome))
            }
        }
    }

    fn run_error(error: Error) -> Error {
        error
    }

    fn is_lost(error: &Error) -> bool {
        error.is_lost()
    }

    fn is_outage(error: &Error) -> bool {
        outages::is_outage(error)
    }

    fn lost() -> Error {
        Error::LeaseLost
    }

    fn into_error(error: Error) -> Error {
        error
    }

    fn report(&self, refusal: &Refusal) {
        self.rejections
            .record(refusal, &format!("process {}", std::process::id()));
    }
}
