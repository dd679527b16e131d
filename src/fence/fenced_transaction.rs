//! Transactions that only the current holder of a fence can commit.

use std::{
    fmt,
    ops::{Deref, DerefMut},
};

use super::claim::Claims;
use crate::{
    error::Error,
    types::{name::FenceName, token::Token},
};

/// The isolation level of a fenced transaction in Postgres. SQLite ignores it, and is always serializable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Isolation {
    /// Each statement sees what was committed before it.
    #[default]
    ReadCommitted,
    /// All statements see the same snapshot. Postgres may fail the transaction with a retryable
    /// [`DatabaseError::Conflict`](crate::DatabaseError::Conflict).
    RepeatableRead,
    /// Transactions behave as if they ran one after the other. Postgres may fail the transaction with a
    /// retryable [`DatabaseError::Conflict`](crate::DatabaseError::Conflict).
    Serializable,
}

/// A database that supports fenced transactions. It is implemented for sqlx's `PgPool`, for `PrimaryPool` and
/// for `SqliteFile`. Pass one to [`Lease::begin`](crate::Lease::begin) or [`FencedTransaction::begin`].
pub trait Database: Sync {
    /// The type of this database's transactions.
    type Transaction: Send;

    /// Begins a transaction, and checks in it that each token is the current one of its fence. The tokens
    /// cannot be replaced until the transaction ends. In Postgres, a new holder terminates a transaction that
    /// keeps it waiting.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if a token may not write, and [`Error::Database`] if the database fails.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction is rolled back.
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

    /// Returns the options of the Postgres server, if [`Self::begin_blocking_commits`] does block commits.
    #[doc(hidden)]
    #[cfg(feature = "postgres-base")]
    fn postgres_server(&self) -> Option<std::sync::Arc<sqlx::postgres::PgConnectOptions>> {
        None
    }
}

/// A transaction that only the current holder of its fences can commit.
///
/// It derefs to sqlx's connection, so you can execute queries on `&mut *transaction`, and
/// `transaction.begin()` creates a savepoint. Dropping it rolls it back.
#[must_use = "dropping a transaction rolls it back"]
pub struct FencedTransaction<T> {
    pub(super) transaction: T,
    pub(super) claims: Claims,
    #[cfg(feature = "postgres-base")]
    pub(super) server: Option<std::sync::Arc<sqlx::postgres::PgConnectOptions>>,
}

impl<T> FencedTransaction<T> {
    /// Begins a transaction under a token that another process renews. If you have the lease itself, use
    /// [`Lease::begin`](crate::Lease::begin), whose transaction also fails to commit once this process knows
    /// that the lease is lost.
    ///
    /// ```no_run
    /// # use fencegate::{Error, FencedTransaction, Isolation, Token};
    /// # async fn example(pool: sqlx::PgPool, token: Token) -> Result<(), Error> {
    /// let fence = "billing".parse()?;
    /// let mut transaction =
    ///     FencedTransaction::begin(&pool, &fence, &token, Isolation::ReadCommitted).await?;
    /// sqlx::query("update invoice set paid = true where id = 7").execute(&mut *transaction).await?;
    /// transaction.commit().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the token may not write. Returns [`Error::Database`] if the database
    /// fails, for example because it is unreachable, or lacks fencegate's schema.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction is rolled back.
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
        if self.claims.have_ended() {
            Err(Error::LeaseLost)
        } else {
            Ok(self.transaction)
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
