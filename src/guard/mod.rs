//! The guard: an sqlx executor whose statements run under leases.
//!
//! | the statement | what the guard does |
//! | --- | --- |
//! | is sent to the pool | begins a transaction for it, enters the fences, and commits: `autocommit.rs` |
//! | is a query, and a lease is lost | runs it in a read-only transaction |
//! | runs on a standby | checks no token, because its transaction cannot write: `enter.rs` |
//! | may commit, or cannot run in a transaction | fences the whole session: `fenced_session.rs` |
//! | is part of a transaction | refuses it if it would end the transaction: `guarded_transaction.rs` |
//!
//! Behind a pooler or on a standby, no session can be fenced. A procedure then runs in a transaction, and the
//! other statements that need a session are refused.

mod autocommit;
mod completion;
mod enter;
mod fenced_session;
mod guarded_transaction;
mod query;
mod statement;

use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream::BoxStream};
use sqlx::{
    Describe, Either, Execute, Executor, PgPool, Postgres, SqlStr,
    postgres::{PgQueryResult, PgRow, PgStatement, PgTypeInfo},
};

pub use self::guarded_transaction::{GuardedConnection, GuardedTransaction};
use self::query::GuardedQuery;
use crate::{
    error::{Error, before_commit},
    fence::{Isolation, claim::Claims},
    lease::{Lease, LeaseGroup, LeaseProvider},
    types::{name::FenceName, token::Token},
};

/// The stream of sqlx's `fetch_many`: the rows of each command, followed by that command's result.
type ResultStream<'a> = BoxStream<'a, sqlx::Result<Either<PgQueryResult, PgRow>>>;

/// A pool that writes only while its leases last. `&db` is an sqlx [`Executor`], and clones can be moved into
/// tasks. It does not keep the leases from being released, but its open transactions delay that.
///
/// It enters the fences in each transaction, on the connections of your own pool. So it suits transaction
/// poolers, short leases and the token of a caller. For code that takes a [`PgPool`], see [`Lease::pool`].
///
/// ```no_run
/// # async fn example(lease: fencegate::Lease, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
/// let db = lease.guard(&pool);
/// sqlx::query("update invoice set paid = true where id = 7").execute(&db).await?; // refused after a loss
/// # Ok(())
/// # }
/// ```
///
/// Its errors are sqlx's. A loss is a database error with the SQLSTATE `ZF001`. `?` turns it into an
/// [`Error`] for which [`Error::needs_new_lease`] is true. After a loss, a `select` that only reads still
/// works if it is sent to the pool itself.
///
/// If you send a statement to the pool itself and drop its future, the statement may still commit, as it may
/// without the guard.
///
/// For a write, `fetch` buffers all rows in memory, and yields them after the commit. A `select` of more than
/// 256 KiB is streamed, so you get its rows before the writes of a function in it commit.
///
/// A statement that spans transactions works only on the pool itself, and not behind a pooler. The first such
/// statement on each connection costs an extra login to Postgres.
#[derive(Debug, Clone)]
pub struct GuardedPool {
    pool: PgPool,
    claims: Claims,
}

impl<P: LeaseProvider> Lease<P> {
    /// Wraps your pool in a [`GuardedPool`], which can write only while this lease lasts. This opens no
    /// connection.
    ///
    /// ```no_run
    /// # async fn example(lease: fencegate::Lease, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    /// let db = lease.guard(&pool);
    /// sqlx::query("update invoice set paid = true where id = 7").execute(&db).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn guard(&self, pool: &PgPool) -> GuardedPool {
        let (pool, claims) = (pool.clone(), self.claims());
        GuardedPool { pool, claims }
    }
}

impl LeaseGroup {
    /// Wraps your pool in a [`GuardedPool`], which can write only while all of these leases last.
    pub fn guard(&self, pool: &PgPool) -> GuardedPool {
        let (pool, claims) = (pool.clone(), self.claims());
        GuardedPool { pool, claims }
    }
}

impl GuardedPool {
    /// Guards a pool with a token that another process renews. If you have the lease, use [`Lease::guard`].
    pub fn new(pool: &PgPool, fence: &FenceName, token: &Token) -> Self {
        let (pool, claims) = (pool.clone(), Claims::of_token(fence, token));
        Self { pool, claims }
    }

    /// Begins a transaction that only the current holder can commit, at the session's default isolation
    /// level.
    ///
    /// # Errors
    /// Returns a database error with the SQLSTATE `ZF001` if a lease is lost or released, and sqlx's usual
    /// errors if the pool or the server fails. [`GuardedPool`] explains how they convert to [`Error`].
    ///
    /// # Cancel safety
    /// If you drop the future, a transaction that has already begun is rolled back.
    pub async fn begin(&self) -> sqlx::Result<GuardedTransaction> {
        self.begin_with_statement("begin").await
    }

    /// Like [`GuardedPool::begin`], at this isolation level. A later `set transaction` cannot change it,
    /// because entering the fence is the first query.
    ///
    /// # Errors
    /// Returns the errors of [`GuardedPool::begin`].
    ///
    /// # Cancel safety
    /// If you drop the future, a transaction that has already begun is rolled back.
    pub async fn begin_with(&self, isolation: Isolation) -> sqlx::Result<GuardedTransaction> {
        self.begin_with_statement(isolation.begin_statement()).await
    }

    async fn begin_with_statement(&self, statement: &str) -> sqlx::Result<GuardedTransaction> {
        let begun = GuardedTransaction::begin(&self.pool, &self.claims, statement).await;
        begun.map_err(|error| self.report_error(error))
    }

    /// Converts the error of a statement that was not run, or was rolled back, to an sqlx error. If a token
    /// was refused, also reports that to its lease.
    fn report_error(&self, error: Error) -> sqlx::Error {
        self.claims.report(&error);
        match error {
            Error::Sql(error) => before_commit(error),
            error => error.into_sqlx(),
        }
    }
}

impl<'p> Executor<'p> for &GuardedPool {
    type Database = Postgres;

    fn fetch_many<'e, 'q: 'e, E: 'q + Execute<'q, Postgres>>(self, query: E) -> ResultStream<'e>
    where
        'p: 'e,
    {
        match GuardedQuery::new(query) {
            Err(error) => error_stream(error),
            Ok(query) if query.commands.control_transaction() => self.clone().run_in_session(query),
            Ok(query) if query.commands.is_procedure => self.clone().run_procedure(query),
            Ok(query) => self.clone().run_in_transaction(query),
        }
    }

    fn fetch_optional<'e, 'q: 'e, E: 'q + Execute<'q, Postgres>>(
        self,
        query: E,
    ) -> BoxFuture<'e, sqlx::Result<Option<PgRow>>>
    where
        'p: 'e,
    {
        first_row(self.fetch_many(query)).boxed()
    }

    fn prepare_with<'e>(
        self,
        sql: SqlStr,
        types: &'e [PgTypeInfo],
    ) -> BoxFuture<'e, sqlx::Result<PgStatement>>
    where
        'p: 'e,
    {
        self.pool.prepare_with(sql, types)
    }

    fn describe<'e>(self, sql: SqlStr) -> BoxFuture<'e, sqlx::Result<Describe<Postgres>>>
    where
        'p: 'e,
    {
        self.pool.describe(sql)
    }
}

fn error_stream(error: sqlx::Error) -> ResultStream<'static> {
    futures::stream::iter([Err(error)]).boxed()
}

/// Returns the first row. Drains the stream, because the commit and its errors come last.
async fn first_row(mut stream: ResultStream<'_>) -> sqlx::Result<Option<PgRow>> {
    let mut first = None;
    while let Some(item) = stream.try_next().await? {
        first = first.or(item.right());
    }
    Ok(first)
}
