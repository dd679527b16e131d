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
    Postgres, Row, SqlStr,
    postgres::{PgConnectOptions, PgRow, PgStatement, PgTypeInfo},
};

use super::{GuardedQuery, Steps, enter::enter, failed, first_row, statement::Preamble};
use crate::{
    database::postgres as database,
    error::{Error, before_commit},
    fence::{
        claim::{Claims, LeaseState, PendingCommit},
        postgres::fenced_transaction::{
            ABORT, BLOCK_COMMITS, blocking_commits, commit, explain, require_open,
        },
    },
};

/// A transaction that only the current holder can commit. As with sqlx's own, `&mut *transaction` executes
/// queries, and dropping it rolls back. The release of its lease waits for it.
#[derive(Debug)]
#[must_use = "dropping a transaction rolls it back"]
pub struct GuardedTransaction(GuardedConnection);

/// The connection of a [`GuardedTransaction`], an sqlx [`Executor`]. It refuses statements that would end the
/// transaction, and reports the loss if a successor has ended it.
///
/// It derefs to sqlx's connection, for savepoints, `copy`, and functions that take a `&mut PgConnection`. If
/// such a function ends the transaction, this executor refuses all further statements. It cannot stop those
/// that are sent on sqlx's connection: [`Lease::pool`](crate::Lease::pool) fences them, too.
pub struct GuardedConnection {
    transaction: PgTransaction<'static>,
    claims: Claims,
    server: Arc<PgConnectOptions>,
    pending: PendingCommit,
    /// Whether the fenced transaction may be over, for example because the application has had sqlx's own
    /// connection.
    may_be_over: bool,
    /// The application's statements so far, as long as none of them has taken a snapshot.
    preamble: Option<String>,
}

impl GuardedTransaction {
    /// Errors of the pool stay as they are, in [`Error::Sql`].
    pub(super) async fn begin(pool: &PgPool, claims: &Claims, statement: &str) -> Result<Self, Error> {
        let pending = claims.pending_commit();
        let begin = || async {
            let connection = pool.acquire().await.map_err(Error::Sql)?;
            let begun = database::begin_on(connection, AssertSqlSafe(blocking_commits(statement))).await;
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
            may_be_over: false,
            preamble: Some(String::new()),
        }))
    }

    /// Commits, unless a lease is lost.
    ///
    /// # Errors
    /// Those of the server, or the loss. Unlike sqlx's own commit it also fails if an earlier statement did.
    /// If the answer was lost, the SQLSTATE is `08007`, and `?` gives
    /// [`DatabaseError::OutcomeUnknown`](crate::DatabaseError::OutcomeUnknown).
    ///
    /// # Cancel safety
    /// The transaction may or may not be committed.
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

    /// Rolls back. Dropping the transaction does so too, a little later.
    ///
    /// # Errors
    /// If the connection broke, with the same outcome.
    ///
    /// # Cancel safety
    /// The transaction is rolled back in any case.
    pub async fn rollback(self) -> sqlx::Result<()> {
        self.0.transaction.rollback().await.map_err(before_commit)
    }
}

impl GuardedConnection {
    fn lend(&mut self) -> &mut PgTransaction<'static> {
        self.may_be_over = true;
        self.preamble = None;
        &mut self.transaction
    }

    /// Fails if a helper that had sqlx's own connection has ended the transaction.
    async fn require_open(&mut self) -> sqlx::Result<()> {
        if self.may_be_over {
            match require_open(&mut self.transaction).await {
                Ok(is_certain) => self.may_be_over = !is_certain,
                Err(error) => return Err(explain(error, &self.claims, &self.server).await),
            }
        }
        Ok(())
    }

    pub(super) fn run(&mut self, query: GuardedQuery) -> Steps<'_> {
        Box::pin(try_stream! {
            self.require_open().await?;
            if let Err(error) = self.lock_before_snapshot(query.sql.as_str()).await {
                Err(explain(error, &self.claims, &self.server).await)?;
            }
            let commands = query.commands.clone();
            if commands.rolls_back {
                self.pending.forget_writes();
            }
            let mut steps = self.transaction.fetch_many(query);
            loop {
                match steps.try_next().await {
                    Ok(Some(step)) => {
                        let has_count = matches!(&step, Either::Left(result) if result.rows_affected() > 0);
                        if has_count && commands.count_changed_rows {
                            self.pending.note_write();
                        }
                        yield step;
                    }
                    Ok(None) => break,
                    Err(error) => Err(explain(error, &self.claims, &self.server).await)?,
                }
            }
            drop(steps);
            if commands.resets_settings {
                self.enter_again().await?;
            }
        })
    }

    /// Entering the fences has taken the transaction's snapshot. An application that begins with `lock table`
    /// relies on a snapshot from after that lock, so the transaction starts over, with the lock first.
    async fn lock_before_snapshot(&mut self, statement: &str) -> sqlx::Result<()> {
        let Some(earlier) = self.preamble.take() else {
            return Ok(());
        };
        let preamble = Preamble::of(statement);
        if let Some(locks) = preamble.locks
            && self.keeps_its_snapshot().await?
        {
            // Until the last step, the transaction counts as over, in case this future is dropped.
            self.may_be_over = true;
            let first_role = self.role_after("rollback and chain").await?;
            let role = self.role_after(&format!("{earlier}{locks}")).await?;
            // The application's new role may not be allowed to enter.
            if role != first_role {
                self.set_role(&first_role).await?;
            }
            self.enter_again().await?;
            self.transaction.execute(BLOCK_COMMITS).await?;
            if role != first_role {
                self.set_role(&role).await?;
            }
            self.may_be_over = false;
        }
        // The line break ends a comment.
        self.preamble = (preamble.text == statement).then(|| format!("{earlier}{statement}\n;"));
        Ok(())
    }

    /// Runs commands that return no rows.
    async fn role_after(&mut self, commands: &str) -> sqlx::Result<String> {
        let script = AssertSqlSafe(format!("{commands}\n; show role"));
        self.transaction.fetch_one(script).await?.try_get(0)
    }

    async fn set_role(&mut self, role: &str) -> sqlx::Result<()> {
        let set = sqlx::query("select pg_catalog.set_config('role', $1, true)").bind(role);
        self.transaction.execute(set).await.map(drop)
    }

    async fn keeps_its_snapshot(&mut self) -> sqlx::Result<bool> {
        let level = self.transaction.fetch_one("show transaction_isolation").await?;
        Ok(matches!(level.try_get(0)?, "repeatable read" | "serializable"))
    }

    /// A refusal aborts the transaction.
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

    fn fetch_many<'e, 'q: 'e, E: 'q + Execute<'q, Postgres>>(self, query: E) -> Steps<'e>
    where
        'c: 'e,
    {
        match GuardedQuery::new(query) {
            Err(error) => failed(error),
            Ok(query) if query.commands.ends_transaction => failed(sqlx::Error::InvalidArgument(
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

/// `begin` makes a savepoint.
impl<'c> Acquire<'c> for &'c mut GuardedTransaction {
    type Database = Postgres;
    type Connection = &'c mut PgConnection;

    fn acquire(self) -> BoxFuture<'c, sqlx::Result<Self::Connection>> {
        Box::pin(async move {
            self.0.require_open().await?;
            Ok(&mut **self.0.lend())
        })
    }

    fn begin(self) -> BoxFuture<'c, sqlx::Result<PgTransaction<'c>>> {
        Box::pin(async move {
            self.0.require_open().await?;
            self.0.lend().begin().await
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
        self.lend()
    }
}
