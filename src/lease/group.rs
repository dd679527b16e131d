//! Several leases that are held together, or not at all.

use std::{collections::BTreeSet, sync::OnceLock};

use futures::future::select_all;
use tokio_util::sync::CancellationToken;

use super::{AcquireOptions, Lease, Locks, context};
use crate::{
    clock::Moment,
    error::Error,
    fence::{Database, FencedTransaction, Isolation, claim::Claims},
    name::{FenceName, NameError},
};

/// Leases of several fences. When one of them is lost, all count as lost.
///
/// Dropping it releases them in the background. [`LeaseGroup::release`] waits for that, except in an outage.
#[derive(Debug)]
#[must_use = "dropping the leases releases them"]
pub struct LeaseGroup {
    /// In the order of the fences' names; at least one.
    pub(super) leases: Vec<Lease>,
    lost: OnceLock<CancellationToken>,
}

impl Locks {
    /// Acquires several fences: all of them, or none. They are acquired in the order of their names, not in that of the arguments, so
    /// that two callers never deadlock.
    ///
    /// `options` applies to each fence, except that the wait is for all of them together.
    ///
    /// ```no_run
    /// # async fn example(locks: fencegate::Locks, pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// let options = fencegate::AcquireOptions { wait: Duration::from_secs(30), ..Default::default() };
    /// let leases = locks.acquire_many(["account:7", "account:9"], options).await?;
    /// let mut transaction = leases.begin(&pool).await?; // under both fences
    /// sqlx::query("select transfer(7, 9, 100)").execute(&mut *transaction).await?;
    /// transaction.commit().await?; // refused if one of the leases is lost
    /// leases.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Locks::acquire`], for the first fence that cannot be acquired; [`Error::Held`] when the wait is over;
    /// [`Error::Option`] if no fence is named. Fences that had been acquired are released.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the queue, and releases what was acquired.
    pub async fn acquire_many<N>(
        &self,
        names: impl IntoIterator<Item = N>,
        options: AcquireOptions,
    ) -> Result<LeaseGroup, Error>
    where
        N: TryInto<FenceName>,
        N::Error: Into<NameError>,
    {
        let names = names.into_iter().map(|name| name.try_into().map_err(Into::into));
        let names: BTreeSet<FenceName> = names.collect::<Result<_, NameError>>()?;
        if names.is_empty() {
            return Err(Error::Option("name at least one fence".into()));
        }
        let mut acquired = Vec::with_capacity(names.len());
        match self.acquire_in_order(names, options, &mut acquired).await {
            Ok(()) => Ok(LeaseGroup {
                leases: acquired,
                lost: OnceLock::new(),
            }),
            Err(error) => {
                // Before returning, so that the fences are free when the caller goes on.
                let _ = release_all(acquired).await;
                Err(error)
            }
        }
    }

    async fn acquire_in_order(
        &self,
        names: BTreeSet<FenceName>,
        options: AcquireOptions,
        acquired: &mut Vec<Lease>,
    ) -> Result<(), Error> {
        let give_up = Moment::now() + options.wait;
        for name in names {
            let options = AcquireOptions {
                wait: give_up.remaining(),
                nonce: options.nonce.as_ref().map(|nonce| nonce.for_fence(&name)),
                ..options.clone()
            };
            let lease = tokio::select! {
                biased;
                () = any_lost(acquired) => return Err(Error::LeaseLost),
                lease = self.acquire_with(name, options) => lease?,
            };
            acquired.push(lease);
        }
        match acquired.iter().any(Lease::is_lost) {
            true => Err(Error::LeaseLost),
            false => Ok(()),
        }
    }
}

impl LeaseGroup {
    pub(crate) fn claims(&self) -> Claims {
        self.leases.iter().map(Lease::claim).collect()
    }

    /// Returns a token that is cancelled with the first of the leases. From then on they are watched.
    fn watch(&self) -> CancellationToken {
        let lost = CancellationToken::new();
        let cancel = lost.clone().drop_guard();
        let ends = self
            .leases
            .iter()
            .map(|lease| Box::pin(lease.cancelled().cancelled_owned()));
        let first_end = select_all(ends);
        self.leases[0].renewed.runtime.spawn(async move {
            first_end.await;
            drop(cancel);
        });
        if self.is_lost() {
            lost.cancel();
        }
        lost
    }

    /// The leases, in the order of the fences' names.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Lease> {
        self.leases.iter()
    }

    /// The lease of a fence, if it is among them.
    pub fn get(&self, name: &str) -> Option<&Lease> {
        self.leases.iter().find(|lease| lease.fence().as_str() == name)
    }

    /// Whether one of them is lost.
    pub fn is_lost(&self) -> bool {
        self.leases.iter().any(Lease::is_lost)
    }

    /// Waits until one of them is lost.
    ///
    /// # Cancel safety
    /// Yes.
    pub async fn lost(&self) {
        any_lost(&self.leases).await;
    }

    /// Returns a token that is cancelled when one of the leases is lost, or when they are released.
    pub fn cancelled(&self) -> CancellationToken {
        self.lost.get_or_init(|| self.watch()).child_token()
    }

    /// Runs a future, and drops it if one of the leases is lost first.
    ///
    /// # Errors
    /// As [`Lease::run`], for any of them.
    ///
    /// # Cancel safety
    /// As that of the future.
    pub async fn run<F: Future>(&self, future: F) -> Result<F::Output, Error> {
        let held = self
            .iter()
            .map(|lease| (lease.fence().clone(), lease.token().clone()));
        let future = context::holding(held.collect(), future);
        tokio::select! {
            biased;
            () = self.lost() => Err(Error::LeaseLost),
            output = future => match self.iter().any(Lease::has_lost_pool) {
                true => Err(Error::LeaseLost),
                false => Ok(output),
            },
        }
    }

    /// Begins a transaction that only the current holder of all of the fences can commit: see [`Lease::begin`].
    ///
    /// # Errors
    /// As [`Lease::begin`], for any of them.
    ///
    /// # Cancel safety
    /// Yes: the transaction is rolled back.
    pub async fn begin<D: Database>(&self, database: &D) -> Result<FencedTransaction<D::Transaction>, Error> {
        self.begin_with(database, Isolation::ReadCommitted).await
    }

    /// Like [`LeaseGroup::begin`], at another isolation level.
    ///
    /// # Errors
    /// As [`Lease::begin_with`], for any of them.
    ///
    /// # Cancel safety
    /// Yes: the transaction is rolled back.
    pub async fn begin_with<D: Database>(
        &self,
        database: &D,
        isolation: Isolation,
    ) -> Result<FencedTransaction<D::Transaction>, Error> {
        FencedTransaction::begin_under(database, self.claims(), isolation).await
    }

    /// Releases all of them, as [`Lease::release`] does. An outage is logged, and is no error.
    ///
    /// # Errors
    /// The first error of a server that rejects a release. The other leases are released all the same.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the release to the background.
    pub async fn release(self) -> Result<(), Error> {
        if let Some(lost) = self.lost.get() {
            lost.cancel();
        }
        release_all(self.leases).await
    }
}

/// Waits until one of the leases is lost; forever if there are none.
async fn any_lost(leases: &[Lease]) {
    if leases.is_empty() {
        return std::future::pending().await;
    }
    select_all(leases.iter().map(|lease| Box::pin(lease.lost()))).await;
}

/// Releases the last one first.
async fn release_all(mut leases: Vec<Lease>) -> Result<(), Error> {
    let mut released = Ok(());
    while let Some(lease) = leases.pop() {
        released = released.and(lease.release().await);
    }
    released
}
