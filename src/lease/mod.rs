//! Leases: holding a fence for a limited time.

mod acquisition;
mod external_lock;
mod group;
mod jobs;
mod label;
mod locks;
mod renewal;
mod slots;
mod state_cache;
mod status;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio_util::sync::CancellationToken;

pub use acquisition::{AcquireOptions, DEFAULT_TTL};
pub use group::LeaseGroup;
pub use label::default_label;
#[cfg(feature = "client-base")]
pub(crate) use locks::UNLIMITED_WAIT;
pub use locks::{LeaseGrant, Locks};
pub use renewal::LeaseProvider;
use renewal::RenewedLease;

use crate::{
    background_release,
    clock::Moment,
    error::{Error, RefusalReason},
    fence::{Database, FencedTransaction, Isolation, Outcome},
    lock::Term,
    name::FenceName,
    token::Token,
};

/// A fence that this process holds. It renews itself when a third of its TTL has passed.
///
/// `P` is what granted it: [`Locks`], or a client of the gateway. Then the lease outlives the gateway that granted it if another gateway, or
/// the same one after a restart, answers before the deadline. With ZooKeeper it ends with the gateway that granted it.
///
/// It is lost at the latest at its deadline: one TTL after the last successful renewal was *sent*, on a clock that keeps running while the
/// machine is suspended. Work that was started under it should then stop. Work that does not stop is refused by the database as soon as
/// another client holds the fence.
///
/// Dropping a lease releases it in the background. [`Lease::release`] returns when that is done.
#[derive(Debug)]
pub struct Lease<P: LeaseProvider = Locks> {
    renewed: Arc<RenewedLease<P>>,
    /// Whether its holder has begun to release it.
    has_ended: AtomicBool,
    released: AtomicBool,
}

impl<P: LeaseProvider> Lease<P> {
    /// Renews a granted lease from now on.
    #[doc(hidden)]
    pub fn start(provider: P, grant: LeaseGrant) -> Self {
        Self {
            renewed: RenewedLease::start(provider, grant),
            has_ended: AtomicBool::new(false),
            released: AtomicBool::new(false),
        }
    }

    /// What granted the lease.
    #[doc(hidden)]
    pub fn provider(&self) -> &P {
        &self.renewed.provider
    }

    /// The fence.
    pub fn fence(&self) -> &FenceName {
        &self.renewed.fence
    }

    /// The token to write with.
    pub fn token(&self) -> &Token {
        &self.renewed.token
    }

    /// The TTL that was granted, which may be longer than the one requested.
    pub fn ttl(&self) -> Duration {
        self.renewed.term.lock().ttl
    }

    /// Time until the deadline, unless another renewal succeeds. Zero if the lease is lost.
    pub fn remaining(&self) -> Duration {
        match self.is_lost() {
            true => Duration::ZERO,
            false => self.renewed.term.lock().deadline.remaining(),
        }
    }

    /// Limits how long the lease is held, counted from its acquisition: for a job that may hang. Then it is
    /// lost, and no longer renewed. The fence is free when the lease is dropped, and after one TTL at the latest.
    ///
    /// # Errors
    /// [`Error::Option`] if the time is zero.
    pub fn set_max_hold(&self, max_hold: Duration) -> Result<(), Error> {
        if max_hold.is_zero() {
            return Err(Error::Option("max_hold has to be above zero".into()));
        }
        *self.renewed.hold_until.lock() = Some(self.renewed.started + max_hold);
        Ok(())
    }

    /// Whether the time of [`Lease::set_max_hold`] is over.
    #[doc(hidden)]
    pub fn is_held_too_long(&self) -> bool {
        self.renewed.is_held_too_long()
    }

    /// Whether the lease is lost.
    pub fn is_lost(&self) -> bool {
        self.renewed.is_lost()
    }

    /// Waits until the lease is lost.
    ///
    /// # Cancel safety
    /// Yes.
    pub async fn lost(&self) {
        self.renewed.lost.cancelled().await;
    }

    /// Returns a token that is cancelled when the lease is lost or released: pass it to the work that the lease protects.
    pub fn cancelled(&self) -> CancellationToken {
        self.renewed.lost.child_token()
    }

    /// Runs a future, and drops it if the lease is lost first.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if the lease was lost first.
    ///
    /// # Cancel safety
    /// As that of the future.
    pub async fn run<F: Future>(&self, future: F) -> Result<F::Output, P::Error> {
        tokio::select! {
            biased;
            () = self.lost() => Err(P::lost()),
            output = future => Ok(output),
        }
    }

    /// Renews the lease now, in addition to its automatic renewals.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if the lease is over.
    ///
    /// # Cancel safety
    /// The lease may or may not be renewed.
    pub async fn renew(&self) -> Result<(), P::Error> {
        self.renewed.renew().await
    }

    /// Asks whether a lost lease can go on, because no other client has acquired the fence since. Returns it as another lease with the same
    /// token.
    ///
    /// Between the deadline and the answer another client may have the fence. So this is only for work that the database guards, such as a command
    /// of `fencegate run`. Without an answer, end the work.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if the lease is over; otherwise as the database and the lock service fail.
    ///
    /// # Cancel safety
    /// The lease may or may not be renewed, and then expires.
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
        // From here on the other lease releases it.
        self.released.store(true, Ordering::Relaxed);
        let grant = LeaseGrant {
            fence: lost.fence.clone(),
            token: lost.token.clone(),
            term,
        };
        let resumed = Self::start(lost.provider.clone(), grant);
        *resumed.renewed.hold_until.lock() = *lost.hold_until.lock();
        Ok(resumed)
    }

    /// Releases the lease: its token stops writing, and the fence is free for others.
    ///
    /// # Errors
    /// As the database and the lock service fail. The release is then retried in the background until the lock has expired.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the release to the background.
    pub async fn release(self) -> Result<(), P::Error> {
        self.end();
        let released = self.renewed.release().await;
        self.released.store(released.is_ok(), Ordering::Relaxed);
        released
    }

    /// Releases the lease of a job. The [history](Locks::history) keeps it with its outcome, however short it was.
    ///
    /// # Errors
    /// As [`Lease::release`].
    ///
    /// # Cancel safety
    /// As [`Lease::release`].
    pub async fn finish(self, outcome: Outcome) -> Result<(), P::Error> {
        self.set_outcome(outcome);
        self.release().await
    }

    /// Sets the outcome that the release reports, also the one after a drop.
    fn set_outcome(&self, outcome: Outcome) {
        *self.renewed.outcome.lock() = Some(outcome);
    }

    /// Stops renewing, before the release. Work that a panic or the loss of its lease has ended is no success.
    fn end(&self) {
        let has_failed = self.is_lost() || std::thread::panicking();
        if !self.has_ended.swap(true, Ordering::Relaxed) && has_failed {
            self.renewed.outcome.lock().get_or_insert(Outcome::FAILED);
        }
        self.renewed.stop();
    }
}

impl Lease {
    /// Begins a transaction that only the current holder can commit, on a Postgres pool or an
    /// [`SqliteFile`](crate::database::sqlite::SqliteFile) that has fencegate's tables.
    ///
    /// ```no_run
    /// # async fn example(lease: fencegate::Lease, pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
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
    /// [`Error::LeaseLost`]; [`Error::Refused`] if another token is current.
    ///
    /// # Cancel safety
    /// Yes: the transaction is rolled back.
    pub async fn begin<D: Database>(&self, database: &D) -> Result<FencedTransaction<D::Transaction>, Error> {
        self.begin_with(database, Isolation::ReadCommitted).await
    }

    /// Like [`Lease::begin`], at another isolation level.
    ///
    /// Above read committed, Postgres may refuse to go on because of another transaction. Then repeat the whole transaction, for example with
    /// the crate `backon`:
    ///
    /// ```no_run
    /// # async fn example(lease: fencegate::Lease, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    /// use backon::{ExponentialBuilder, Retryable};
    /// let take_chair = async || {
    ///     let mut transaction = lease.begin_with(&pool, fencegate::Isolation::Serializable).await?;
    ///     sqlx::query("update stock set left_over = left_over - 1 where item = 'chair'").execute(&mut *transaction).await?;
    ///     transaction.commit().await
    /// };
    /// take_chair.retry(ExponentialBuilder::default().with_jitter()).when(fencegate::Error::is_retryable).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Lease::begin`]; [`Error::is_retryable`] after a conflict.
    ///
    /// # Cancel safety
    /// Yes: the transaction is rolled back.
    pub async fn begin_with<D: Database>(
        &self,
        database: &D,
        isolation: Isolation,
    ) -> Result<FencedTransaction<D::Transaction>, Error> {
        begin_under(std::slice::from_ref(self), database, isolation).await
    }
}

/// Begins a transaction under all of these leases. There is at least one.
async fn begin_under<D: Database>(
    leases: &[Lease],
    database: &D,
    isolation: Isolation,
) -> Result<FencedTransaction<D::Transaction>, Error> {
    if leases.iter().any(Lease::is_lost) {
        return Err(Error::LeaseLost);
    }
    let tokens: Vec<_> = leases
        .iter()
        .map(|lease| (lease.fence(), lease.token()))
        .collect();
    let mut begun = database.begin_fenced(&tokens, isolation).await;
    if matches!(&begun, Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::NotRenewed) {
        // The database server was restarted. A renewal lets the token write again.
        for lease in leases {
            lease.renew().await?;
        }
        begun = database.begin_fenced(&tokens, isolation).await;
    }
    if let (Err(Error::Refused(refusal)), Some(lease)) = (&begun, leases.first()) {
        let client = format!("process {}", std::process::id());
        lease.renewed.provider.rejections().record(refusal, &client);
    }
    let renewed: Vec<_> = leases.iter().map(|lease| lease.renewed.clone()).collect();
    let is_lost = Box::new(move || renewed.iter().any(|lease| lease.is_lost()));
    Ok(FencedTransaction::new(begun?, is_lost))
}

impl<P: LeaseProvider> Drop for Lease<P> {
    fn drop(&mut self) {
        self.end();
        if !self.released.load(Ordering::Relaxed) {
            let (renewed, ttl) = (self.renewed.clone(), self.ttl());
            background_release::spawn(async move {
                let release = || renewed.release();
                background_release::retry_until(&renewed.fence, Moment::now() + ttl, release).await;
            });
        }
    }
}

impl LeaseProvider for Locks {
    type Error = Error;

    async fn renew_lease(&self, fence: &FenceName, token: &Token, _ttl: Duration) -> Result<Term, Error> {
        self.renew(fence, token).await
    }

    async fn resume_lease(&self, fence: &FenceName, token: &Token, ttl: Duration) -> Result<Term, Error> {
        self.resume(fence, token, ttl).await
    }

    async fn release_lease(&self, fence: &FenceName, token: &Token) -> Result<(), Error> {
        self.release(fence, token).await.map(drop)
    }

    async fn finish_lease(&self, fence: &FenceName, token: &Token, outcome: Outcome) -> Result<(), Error> {
        self.finish(fence, token, outcome).await.map(drop)
    }

    fn is_lost(error: &Error) -> bool {
        error.is_lost()
    }

    fn lost() -> Error {
        Error::LeaseLost
    }
}
