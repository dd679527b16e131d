//! Several leases that are held together, or not at all.

use std::{collections::BTreeSet, sync::OnceLock};

use futures::{
    StreamExt,
    future::{join_all, select_all},
    stream::FuturesUnordered,
};
use tokio_util::sync::CancellationToken;

use super::{AcquireOptions, Lease, Locks, context};
use crate::{
    error::Error,
    fence::{Database, FencedTransaction, Isolation, claim::Claims},
    runtime::clock::Moment,
    types::name::{FenceName, NameError},
};

/// So many fences fit into the lock table of any server, so a smaller group saves the query for its limit.
const MAX_UNCHECKED_FENCES: usize = 100;

/// How many leases of a group are released at a time. They share a statement in Postgres.
const MAX_CONCURRENT_RELEASES: usize = 64;

/// Leases on several fences, from [`Locks::acquire_many`]. When one of them is lost, the group counts as
/// lost.
///
/// Dropping the group releases the leases in the background. [`LeaseGroup::release`] waits for the release,
/// except in an outage, or if a transaction of a guarded or fenced pool stays open.
#[derive(Debug)]
#[must_use = "dropping the leases releases them"]
pub struct LeaseGroup {
    /// Sorted by fence name, and never empty.
    pub(super) leases: Vec<Lease>,
    lost: OnceLock<CancellationToken>,
}

impl Locks {
    /// Acquires leases on several fences: all of them, or none. They are acquired in the order of their
    /// names, whatever the order of the arguments, so that two callers never deadlock.
    ///
    /// `options` applies to each fence, except that the wait is for all of them together.
    ///
    /// ```no_run
    /// # async fn example(locks: fencegate::Locks, pool: sqlx::PgPool)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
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
    /// - The error of [`Locks::acquire_with`] for the first fence that cannot be acquired, such as
    ///   [`Error::Held`] when the wait ends.
    /// - [`Error::Option`] if `names` is empty, or [`AcquireOptions::once`] is set.
    /// - [`Error::Database`] if Postgres' lock table is too small for a transaction under so many fences.
    /// - [`Error::LeaseLost`] if one of the leases is lost before the last one is acquired.
    ///
    /// After an error, the leases that were already acquired are released.
    ///
    /// # Cancel safety
    /// If you drop the future, the leases that were already acquired are released in the background. For the
    /// fence that it was waiting for, see [`Locks::acquire_with`].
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
        options.reject_once()?;
        let count = names.len();
        if count > MAX_UNCHECKED_FENCES {
            self.call(move |locks| async move { locks.fences.require_fence_count(count).await })
                .await?;
        }
        let mut acquired = Vec::with_capacity(count);
        match self.acquire_in_order(names, options, &mut acquired).await {
            Ok(()) => Ok(LeaseGroup {
                leases: acquired,
                lost: OnceLock::new(),
            }),
            Err(error) => {
                // Wait for the releases, so that the fences are free when the caller gets the error.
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
        let mut losses = FuturesUnordered::new();
        for name in names {
            let options = AcquireOptions {
                wait: give_up.remaining(),
                nonce: options.nonce.as_ref().map(|nonce| nonce.for_fence(&name)),
                ..options.clone()
            };
            let lease = tokio::select! {
                biased;
                Some(()) = losses.next() => return Err(Error::LeaseLost),
                lease = self.acquire_with(name, options) => lease?,
            };
            let renewed = lease.renewed.clone();
            losses.push(async move { renewed.until_lost().await });
            acquired.push(lease);
        }
        if acquired.iter().any(Lease::is_lost) {
            Err(Error::LeaseLost)
        } else {
            Ok(())
        }
    }
}

impl LeaseGroup {
    pub(crate) fn claims(&self) -> Claims {
        self.leases.iter().map(Lease::claim).collect()
    }

    /// Starts to watch all leases, and returns a token that is cancelled when the first of them ends.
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

    /// Returns the leases, in the order of their fences' names.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Lease> {
        self.leases.iter()
    }

    /// Returns the lease on the fence with this name, or `None` if the group does not include that fence.
    pub fn get(&self, name: &str) -> Option<&Lease> {
        self.leases.iter().find(|lease| lease.fence().as_str() == name)
    }

    /// Returns whether any of the leases is lost. See [`Lease::is_lost`].
    pub fn is_lost(&self) -> bool {
        self.leases.iter().any(Lease::is_lost)
    }

    /// Waits until any of the leases is lost. See [`Lease::lost`].
    ///
    /// # Cancel safety
    /// Dropping the future only stops the wait, so you can use it in a `select!` loop.
    pub async fn lost(&self) {
        select_all(self.leases.iter().map(|lease| Box::pin(lease.lost()))).await;
    }

    /// Returns a cancellation token that is cancelled when any of the leases is lost, or when they are
    /// released. See [`Lease::cancelled`].
    pub fn cancelled(&self) -> CancellationToken {
        self.lost.get_or_init(|| self.watch()).child_token()
    }

    /// Runs a future and returns its output. If any of the leases is lost first, the future is dropped.
    ///
    /// # Errors
    /// Returns [`Error::LeaseLost`] if any of the leases is lost, as [`Lease::run`] describes.
    ///
    /// # Cancel safety
    /// Dropping the returned future drops `future`. The leases stay held.
    pub async fn run<F: Future>(&self, future: F) -> Result<F::Output, Error> {
        let held = self
            .iter()
            .map(|lease| (lease.fence().clone(), lease.token().clone()));
        let future = context::holding(held.collect(), future);
        tokio::select! {
            biased;
            () = self.lost() => Err(Error::LeaseLost),
            output = future => {
                if self.iter().any(Lease::has_lost_pool) {
                    Err(Error::LeaseLost)
                } else {
                    Ok(output)
                }
            }
        }
    }

    /// Begins a transaction that only the current holder of all these fences can commit. See
    /// [`Lease::begin`].
    ///
    /// # Errors
    /// Returns the errors of [`Lease::begin`], for any of the leases.
    ///
    /// # Cancel safety
    /// If you drop the future, a transaction that has already begun is rolled back. The leases stay held.
    pub async fn begin<D: Database>(&self, database: &D) -> Result<FencedTransaction<D::Transaction>, Error> {
        self.begin_with(database, Isolation::ReadCommitted).await
    }

    /// Like [`LeaseGroup::begin`], at another isolation level.
    ///
    /// # Errors
    /// Returns the errors of [`Lease::begin_with`], for any of the leases.
    ///
    /// # Cancel safety
    /// If you drop the future, a transaction that has already begun is rolled back. The leases stay held.
    pub async fn begin_with<D: Database>(
        &self,
        database: &D,
        isolation: Isolation,
    ) -> Result<FencedTransaction<D::Transaction>, Error> {
        FencedTransaction::begin_under(database, self.claims(), isolation).await
    }

    /// Releases all leases, as [`Lease::release`] does. An outage is only logged, and the release is then
    /// retried in the background.
    ///
    /// # Errors
    /// Returns the first error of [`Lease::release`]. The other leases are still released.
    ///
    /// # Cancel safety
    /// If you drop the future, the remaining leases are released in the background.
    pub async fn release(self) -> Result<(), Error> {
        if let Some(lost) = self.lost.get() {
            lost.cancel();
        }
        release_all(self.leases).await
    }
}

/// Releases the leases in batches, and returns the first error. The first fence goes last, so that a caller
/// that waits for the same fences finds all of them free.
async fn release_all(mut leases: Vec<Lease>) -> Result<(), Error> {
    let mut released = Ok(());
    while !leases.is_empty() {
        let size = (leases.len() - 1).clamp(1, MAX_CONCURRENT_RELEASES);
        let batch = leases.split_off(leases.len() - size);
        let results = join_all(batch.into_iter().map(Lease::release)).await;
        released = released.and(results.into_iter().collect());
    }
    released
}
