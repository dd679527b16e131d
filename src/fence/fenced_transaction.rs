//! Transactions that only the current holder of a fence can commit.

use std::{
    fmt,
    ops::{Deref, DerefMut},
};

use super::claim::Claims;
use crate::{error::Error, name::FenceName, token::Token};

/// Isolation level of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Isolation {
    /// Each statement sees what was committed before it.
    #[default]
    ReadCommitted,
    /// All statements see the same snapshot. Postgres may refuse to go on, retryably.
    RepeatableRead,
    /// As if one transaction ran after the other. Postgres may refuse to go on, retryably.
    Serializable,
}

/// A database with fenced transactions: sqlx's `PgPool`, or an `SqliteFile`, where each one is serializable.
pub trait Database: Sync {
    /// Its transactions.
    type Transaction: Send;

    /// Begins a transaction and enters these fences.
    fn begin_fenced(
        &self,
        fences: &[(&FenceName, &Token)],
        isolation: Isolation,
    ) -> impl Future<Output = Result<Self::Transaction, Error>> + Send;

    /// Begins the transaction of a [`FencedTransaction`]. In Postgres, no statement can commit it.
    #[doc(hidden)]
    fn begin_blocking_commits(
        &self,
        fences: &[(&FenceName, &Token)],
        isolation: Isolation,
    ) -> impl Future<Output = Result<Self::Transaction, Error>> + Send {
        self.begin_fenced(fences, isolation)
    }

    /// The server of transactions that block commits.
    #[doc(hidden)]
    #[cfg(feature = "postgres-base")]
    fn postgres_server(&self) -> Option<std::sync::Arc<sqlx::postgres::PgConnectOptions>> {
        None
    }
}

/// A transaction that only the current holder of its fences can commit. It derefs to sqlx's connection, so `&mut *transaction` executes
/// queries, and `transaction.begin()` makes a savepoint. Dropping it rolls back.
#[must_use = "dropping a transaction rolls it back"]
pub struct FencedTransaction<T> {
    pub(super) transaction: T,
    pub(super) claims: Claims,
    #[cfg(feature = "postgres-base")]
    pub(super) server: Option<std::sync::Arc<sqlx::postgres::PgConnectOptions>>,
}

impl<T> FencedTransaction<T> {
    /// Begins a transaction under a token that another process renews. Programs with a lease use [`Lease::begin`](crate::Lease::begin), which
    /// also refuses to commit after the lease was lost.
    ///
    /// ```no_run
    /// # use fencegate::{Error, FencedTransaction, Isolation, Token};
    /// # async fn example(pool: sqlx::PgPool, token: Token) -> Result<(), Error> {
    /// let fence = "billing".parse()?;
    /// let mut transaction = FencedTransaction::begin(&pool, &fence, &token, Isolation::ReadCommitted).await?;
    /// sqlx::query("update invoice set paid = true where id = 7").execute(&mut *transaction).await?;
    /// transaction.commit().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Refused`] if the token may not write.
    ///
    /// # Cancel safety
    /// Yes: the transaction is rolled back.
    pub async fn begin(
        database: &impl Database<Transaction = T>,
        fence: &FenceName,
        token: &Token,
        isolation: Isolation,
    ) -> Result<Self, Error> {
        Self::begin_under(database, Claims::of_token(fence, token), isolation).await
    }

    pub(crate) async fn begin_under(
        database: &impl Database<Transaction = T>,
        claims: Claims,
        isolation: Isolation,
    ) -> Result<Self, Error> {
        let tokens = claims.tokens();
        let begun = claims
            .admit(|| Box::pin(database.begin_blocking_commits(&tokens, isolation)))
            .await;
        Ok(Self {
            transaction: begun.inspect_err(|error| claims.report(error))?,
            #[cfg(feature = "postgres-base")]
            server: database.postgres_server(),
            claims,
        })
    }

    /// Returns the transaction to commit, unless a lease has ended.
    pub(super) fn into_live(self) -> Result<T, Error> {
        match self.claims.have_ended() {
            true => Err(Error::LeaseLost),
            false => Ok(self.transaction),
        }
    }

    pub(super) fn into_inner(self) -> T {
        self.transaction
    }
}

impl<T: Deref> Deref for FencedTransaction<T> {
    type Target = T::Target;

    fn deref(&self) -> &Self::Target {
        &self.transaction
    }
}

impl<T: DerefMut> DerefMut for FencedTransaction<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.transaction
    }
}

impl<T> fmt::Debug for FencedTransaction<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FencedTransaction").finish_non_exhaustive()
    }
}
