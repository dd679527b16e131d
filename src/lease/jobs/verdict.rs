//! The success of a scheduled run: how it is stored, and how the holder learns whether it was.

use std::sync::{Arc, OnceLock, atomic::Ordering};

use super::{Lease, LeaseProvider, Locks};
use crate::{
    database::DatabaseError,
    error::Error,
    fence::{JobTransaction, Outcome},
    name::FenceName,
    token::Token,
};

/// Whether the database has the success of a scheduled run. It outlives the lease, whose release may follow in
/// the background.
#[derive(Debug, Clone, Default)]
pub struct StoredSuccess(pub(super) Arc<OnceLock<bool>>);

impl StoredSuccess {
    /// Returns `None` until the database has responded to the release.
    pub fn get(&self) -> Option<bool> {
        self.0.get().copied()
    }
}

impl<P: LeaseProvider> Lease<P> {
    /// Stores the success of a scheduled run in the job's last transaction, so that its effect happens exactly
    /// once. If the transaction commits, the time is done, even if the process dies before its release. If it
    /// is rolled back, or lost in a failover, so is the success: after this call, the release stores none.
    ///
    /// ```no_run
    /// # async fn example(locks: fencegate::Locks, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    /// let bill = async |lease: &fencegate::Lease| {
    ///     let mut transaction = lease.begin(&pool).await?;
    ///     sqlx::query("insert into bill values ('2026-12-26')").execute(&mut *transaction).await?;
    ///     lease.complete(&mut transaction).await?;
    ///     transaction.commit().await
    /// };
    /// locks.once_for("nightly", "2026-12-26", bill).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// An error for which [`Error::needs_new_lease`] holds if the token may not write. The database also
    /// rejects a lease that has no scheduled time.
    ///
    /// # Cancel safety
    /// The transaction has to be rolled back.
    pub async fn complete(&self, transaction: &mut impl JobTransaction) -> Result<(), Error> {
        self.renewed.has_called_complete.store(true, Ordering::Relaxed);
        transaction.complete_run(self.fence(), self.token()).await
    }

    /// Marks the lease as that of a scheduled run. Only a release as [`Outcome::Succeeded`] reports a success,
    /// and that release fails if the database does not store it.
    #[doc(hidden)]
    pub fn mark_as_scheduled_run(&self) -> StoredSuccess {
        self.set_outcome(Outcome::FAILED);
        self.renewed.stored_success.get_or_init(Default::default).clone()
    }
}

impl Locks {
    /// Like [`Locks::finish`], but returns whether the job has succeeded as far as the database knows. For a
    /// scheduled run, a repeated call returns the same.
    ///
    /// # Errors
    /// As [`Locks::release`].
    #[doc(hidden)]
    pub async fn finish_run(
        &self,
        fence: &FenceName,
        token: &Token,
        outcome: Outcome,
    ) -> Result<bool, Error> {
        let was_unbroken = self.finish(fence, token, outcome).await?;
        self.has_succeeded(fence, token, outcome, was_unbroken).await
    }

    /// Returns whether a job has succeeded, after its release has returned `was_unbroken`.
    pub(crate) async fn has_succeeded(
        &self,
        fence: &FenceName,
        token: &Token,
        outcome: Outcome,
        was_unbroken: bool,
    ) -> Result<bool, Error> {
        if was_unbroken && outcome == Outcome::Succeeded {
            return Ok(true);
        }
        match self.fences.has_succeeded(fence, token).await {
            // An older schema cannot tell a lost lease from a release that was repeated.
            Err(Error::Database(DatabaseError::NotMigrated(_))) => Ok(outcome == Outcome::Succeeded),
            has_succeeded => has_succeeded,
        }
    }
}
