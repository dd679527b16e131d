//! Transactions of a guarded pool.

use std::{
    fmt,
    ops::{Deref, DerefMut},
    sync::Arc,
};

use async_stream::try_stream;
use futures::{FutureExt, TryStreamExt, future::BoxFuture};
use sqlx::{
    Acquire, AssertSqlSafe, Describe, Either, Execute, Executor, PgConnection, PgPool, PgTransaction,
    Postgres, Row, SqlSafeStr, SqlStr,
    postgres::{PgConnectOptions, PgRow, PgStatement, PgTypeInfo},
};

use super::{GuardedQuery, ResultStream, enter::enter, error_stream, first_row, statement::Preamble};
use crate::{
    error::{Error, before_commit},
    fence::{
        claim::{Claims, LeaseState, PendingCommit},
        postgres::fenced_transaction::{
            ABORT, BLOCK_COMMITS, blocking_commits, commit, explain, require_open,
        },
    },
};

/// A transaction that only the current holder can commit. As with sqlx's own, `&mut *transaction` executes
/// queries, and dropping it rolls back. The release of its lease waits for it, but only for a limited time:
/// one second at the end of a job.
#[derive(Debug)]
#[must_use = "dropping a transaction rolls it back"]
pub struct GuardedTransaction(GuardedConnection);

/// The connection of a [`GuardedTransaction`], an sqlx [`Executor`]. It rejects statements that would end the
/// transaction. If the next holder has terminated the session, it reports the lease as lost.
///
/// It derefs to sqlx's connection, for savepoints, `copy`, and functions that take a `&mut PgConnection`. If
/// such a function ends the transaction, this executor rejects all further statements. It cannot stop
/// statements that are sent directly on sqlx's connection. To fence those too, use
/// [`Lease::pool`](crate::Lease::pool).
pub struct GuardedConnection {
    transaction: PgTransaction<'static>,
    claims: Claims,
    server: Arc<PgConnectOptions>,
    pending: PendingCommit,
    /// Whether the fenced transaction may have ended unnoticed, for example because the application has
    /// borrowed the raw connection. The next statement then checks that first.
    may_have_ended: bool,
    /// The application's `set` and `lock` statements so far, which `lock_before_snapshot` may have to replay.
    /// `None` once another statement may have run.
    preamble: Option<String>,
}

impl GuardedTransaction {
    /// Begins a transaction with `statement`, and enters the fences. The pool's errors are returned
    /// unchanged, in [`Error::Sql`].
    pub(super) async fn begin(pool: &PgPool, claims: &Claims, statement: &str) -> Result<Self, Error> {
        let pending = claims.pending_commit();
        let begin = || async {
            let connection = pool.acquire().await.map_err(Error::Sql)?;
            let statement = AssertSqlSafe(blocking_commits(statement)).into_sql_str();
            let begun = PgTransaction::begin(connection, Some(statement)).await;
            let mut transaction = begun.map_err(Error::Sql)?;
            enter(&mut transaction, claims).await?;
            Ok(transaction)
        };
        let transaction = claims.admit(begin).await?;
        Ok(Self(GuardedConnection {
            transaction,
            claims: claims.clone(),
            server: pool.connect_options(),
            pending,
            may_have_ended: false,
            preamble: Some(String::new()),
        }))
    }

    /// Commits the transaction, unless a lease is lost.
    ///
    /// # Errors
    /// - A database error with the SQLSTATE `ZF001` if a lease is lost. Nothing is committed.
    /// - A database error with the SQLSTATE `08007` if the response was lost, so the transaction may have
    ///   committed. `?` converts it to
    ///   [`DatabaseError::OutcomeUnknown`](crate::DatabaseError::OutcomeUnknown).
    /// - A database error if an earlier statement of the transaction has failed. sqlx's own commit reports
    ///   success in that case, although Postgres rolls back.
    /// - The server's own errors, such as a serialization failure.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction may or may not be committed.
    pub async fn commit(self) -> sqlx::Result<()> {
        let Self(mut connection) = self;
        if connection.claims.any_is(LeaseState::Lost) {
            return Err(Error::LeaseLost.into_sqlx());
        }
        connection.pending.begin_commit();
        commit(connection.transaction, &connection.claims, &connection.server).await?;
        connection.pending.forget_writes();
        Ok(())
    }

    /// Rolls the transaction back. Dropping the transaction does so too, a little later.
    ///
    /// # Errors
    /// Returns sqlx's error if the connection has broken. The server then rolls the transaction back anyway.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction is still rolled back.
    pub async fn rollback(self) -> sqlx::Result<()> {
        self.0.transaction.rollback().await.map_err(before_commit)
    }
}

impl GuardedConnection {
    /// Hands sqlx's own transaction to the application. The guard cannot see the statements that run on it.
    fn expose_raw(&mut self) -> &mut PgTransaction<'static> {
        self.may_have_ended = true;
        self.preamble = None;
        &mut self.transaction
    }

    /// Fails if the application has ended the transaction through the raw connection.
    async fn require_open(&mut self) -> sqlx::Result<()> {
        if self.may_have_ended {
            match require_open(&mut self.transaction).await {
                Ok(is_certain) => self.may_have_ended = !is_certain,
                Err(error) => return Err(explain(error, &self.claims, &self.server).await),
            }
        }
        Ok(())
    }

    pub(super) fn run(&mut self, query: GuardedQuery) -> ResultStream<'_> {
        Box::pin(try_stream! {
            self.require_open().await?;
            if let Err(error) = self.lock_before_snapshot(query.sql.as_str()).await {
                Err(explain(error, &self.claims, &self.server).await)?;
            }
            let commands = query.commands.clone();
            if commands.rolls_back {
                self.pending.forget_writes();
            }
            let mut stream = self.transaction.fetch_many(query);
            loop {
                match stream.try_next().await {
                    Ok(Some(item)) => {
                        let has_count = matches!(&item, Either::Left(result) if result.rows_affected() > 0);
                        if has_count && commands.counts_changed_rows {
                            self.pending.note_write();
                        }
                        yield item;
                    }
                    Ok(None) => break,
                    Err(error) => Err(explain(error, &self.claims, &self.server).await)?,
                }
            }
            drop(stream);
            if commands.resets_settings {
                self.enter_again().await?;
            }
        })
    }

    /// Restarts the transaction if the application begins it with `lock table`, above read committed. The
    /// application relies on a snapshot from after that lock, but entering the fences has already taken the
    /// snapshot. So the new transaction locks the table first, and then enters the fences.
    async fn lock_before_snapshot(&mut self, statement: &str) -> sqlx::Result<()> {
        let Some(earlier) = self.preamble.take() else {
            return Ok(());
        };
        let preamble = Preamble::of(statement);
        if let Some(locks) = preamble.locks
            && self.is_above_read_committed().await?
        {
            // If this future is dropped halfway, the next statement must not run in an unfenced transaction.
            self.may_have_ended = true;
            let original_role = self.run_and_get_role("rollback and chain").await?;
            let role = self.run_and_get_role(&format!("{earlier}{locks}")).await?;
            // Enter as the original role. A role that the application has set may lack the privilege.
            if role != original_role {
                self.set_role(&original_role).await?;
            }
            self.enter_again().await?;
            self.transaction.execute(BLOCK_COMMITS).await?;
            if role != original_role {
                self.set_role(&role).await?;
            }
            self.may_have_ended = false;
        }
        // The line break keeps a trailing `--` comment from swallowing the semicolon.
        self.preamble = (preamble.text == statement).then(|| format!("{earlier}{statement}\n;"));
        Ok(())
    }

    /// Runs `commands`, which must return no rows, and returns the session's role afterwards.
    async fn run_and_get_role(&mut self, commands: &str) -> sqlx::Result<String> {
        let script = AssertSqlSafe(format!("{commands}\n; show role"));
        self.transaction.fetch_one(script).await?.try_get(0)
    }

    async fn set_role(&mut self, role: &str) -> sqlx::Result<()> {
        let set = sqlx::query("select pg_catalog.set_config('role', $1, true)").bind(role);
        self.transaction.execute(set).await.map(drop)
    }

    async fn is_above_read_committed(&mut self) -> sqlx::Result<bool> {
        let level = self.transaction.fetch_one("show transaction_isolation").await?;
        Ok(matches!(level.try_get(0)?, "repeatable read" | "serializable"))
    }

    /// Enters the fences again. If that fails, aborts the transaction, so that the application cannot ignore
    /// the error and commit.
    async fn enter_again(&mut self) -> sqlx::Result<()> {
        let Err(error) = enter(&mut self.transaction, &self.claims).await else {
            return Ok(());
        };
        self.claims.report(&error);
        let _ = self.transaction.execute(ABORT).await;
        Err(error.into_sqlx())
    }
}

impl<'c> Executor<'c> for &'c mut GuardedConnection {
    type Database = Postgres;

    fn fetch_many<'e, 'q: 'e, E: 'q + Execute<'q, Postgres>>(self, query: E) -> ResultStream<'e>
    where
        'c: 'e,
    {
        match GuardedQuery::new(query) {
            Err(error) => error_stream(error),
            Ok(query) if query.commands.ends_transaction => error_stream(sqlx::Error::InvalidArgument(
                "a statement cannot end a guarded transaction: call its method commit or rollback, or send \
                 the script to the guarded pool"
                    .into(),
            )),
            Ok(query) => self.run(query),
        }
    }

    fn fetch_optional<'e, 'q: 'e, E: 'q + Execute<'q, Postgres>>(
        self,
        query: E,
    ) -> BoxFuture<'e, sqlx::Result<Option<PgRow>>>
    where
        'c: 'e,
    {
        first_row(self.fetch_many(query)).boxed()
    }

    fn prepare_with<'e>(
        self,
        sql: SqlStr,
        types: &'e [PgTypeInfo],
    ) -> BoxFuture<'e, sqlx::Result<PgStatement>>
    where
        'c: 'e,
    {
        self.transaction.prepare_with(sql, types)
    }

    fn describe<'e>(self, sql: SqlStr) -> BoxFuture<'e, sqlx::Result<Describe<Postgres>>>
    where
        'c: 'e,
    {
        self.transaction.describe(sql)
    }
}

/// Lets you pass the transaction to functions that take an [`Acquire`]. Its `begin` creates a savepoint.
impl<'c> Acquire<'c> for &'c mut GuardedTransaction {
    type Database = Postgres;
    type Connection = &'c mut PgConnection;

    fn acquire(self) -> BoxFuture<'c, sqlx::Result<Self::Connection>> {
        Box::pin(async move {
            self.0.require_open().await?;
            Ok(&mut **self.0.expose_raw())
        })
    }

    fn begin(self) -> BoxFuture<'c, sqlx::Result<PgTransaction<'c>>> {
        Box::pin(async move {
            self.0.require_open().await?;
            self.0.expose_raw().begin().await
        })
    }
}

/// Hides the password in the connect options.
impl fmt::Debug for GuardedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuardedConnection").finish_non_exhaustive()
    }
}

impl Deref for GuardedTransaction {
    type Target = GuardedConnection;

    fn deref(&self) -> &GuardedConnection {
        &self.0
    }
}

impl DerefMut for GuardedTransaction {
    fn deref_mut(&mut self) -> &mut GuardedConnection {
        &mut self.0
    }
}

impl Deref for GuardedConnection {
    type Target = PgConnection;

    fn deref(&self) -> &PgConnection {
        &self.transaction
    }
}

impl DerefMut for GuardedConnection {
    fn deref_mut(&mut self) -> &mut PgConnection {
        self.expose_raw()
    }
}
