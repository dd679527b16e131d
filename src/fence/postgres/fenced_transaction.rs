//! Fenced transactions in Postgres: begin, enter, commit.

use std::{sync::Arc, time::Duration};

use sqlx::{
    ConnectOptions, Connection, Executor, PgConnection, PgPool, PgTransaction, Postgres, Row,
    postgres::PgConnectOptions,
};
// sqlx itself does not say how many savepoints a connection is in.
use sqlx_core::transaction::TransactionManager;

use super::refusal_of;
use crate::{
    database::{
        DatabaseError, SqlState,
        postgres::{
            self as database,
            commit::{self, CommitOutcome},
        },
    },
    error::{Error, before_commit},
    fence::{
        Database, FencedTransaction, Isolation,
        claim::{Claims, LeaseState},
    },
    types::{name::FenceName, token::Token},
};

/// Makes every `commit` fail that does not close this cursor first, because Postgres runs the query of a held
/// cursor at the commit. Otherwise the rest of a script with its own `commit` would write without a token.
/// Unlike a setting or a lock of the session, the cursor leaves nothing behind for other clients of a pooler.
pub(crate) const BLOCK_COMMITS: &str = "\
    declare fencegate_commit cursor with hold for select pg_catalog.current_setting(\
    'fencegate: a statement cannot commit a fenced transaction, call its method commit')";

/// Fails, and so aborts the transaction.
pub(crate) const ABORT: &str =
    "do $$ begin raise 'fencegate: the token was refused' using errcode = 'ZF001'; end $$";

/// How long the server has to tell why it ended a session. It answers when the successor has committed.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Enters a fence in a transaction that you have begun with sqlx: checks that the token is current, and keeps
/// it current until the transaction ends. A new holder waits for the transaction, and terminates its session
/// if that takes too long. This works at all isolation levels, even after the transaction has read or written
/// something.
///
/// One transaction can enter several fences. Tables that `fencegate.protect` protects then accept its writes.
///
/// # Errors
/// - [`Error::Refused`] if the token may not write. The transaction is then aborted, and commits nothing.
/// - [`Error::NotInTransaction`] if no transaction is open, and [`Error::InSavepoint`] inside a savepoint.
///   Both rely on sqlx, which does not see a `begin` or a `savepoint` that you have sent as text.
/// - [`Error::Database`] if the database fails. It contains a retryable [`DatabaseError::Conflict`] if the
///   token was replaced after a repeatable read or serializable transaction took its snapshot. After
///   [`DatabaseError::NotMigrated`], the transaction is aborted, too.
///
/// # Cancel safety
/// If you drop the future, the transaction may or may not have entered the fence. You must roll it back.
pub async fn enter(connection: &mut PgConnection, fence: &FenceName, token: &Token) -> Result<(), Error> {
    // The number of nested transactions on this connection, savepoints included.
    match <Postgres as sqlx::Database>::TransactionManager::get_transaction_depth(connection) {
        0 => return Err(Error::NotInTransaction),
        1 => {}
        _ => return Err(Error::InSavepoint),
    }
    // Behind a pooler, the next transaction has another session, which lacks the prepared statement.
    let entered = try_enter(connection, fence, token, false).await;
    if matches!(
        entered,
        Err(Error::Refused(_) | Error::Database(DatabaseError::NotMigrated(_)))
    ) {
        let _ = connection.execute(ABORT).await;
    }
    entered
}

pub(crate) async fn try_enter(
    connection: &mut PgConnection,
    fence: &FenceName,
    token: &Token,
    is_prepared: bool,
) -> Result<(), Error> {
    let row = sqlx::query("select fencegate.try_enter($1, $2), fencegate.revision()")
        .persistent(is_prepared)
        .bind(fence.as_str())
        .bind(token.expose())
        .fetch_one(&mut *connection)
        .await;
    let row = row.map_err(DatabaseError::from)?;
    database::require_revision(row.try_get(1)?)?;
    if row.try_get(0)? {
        Ok(())
    } else {
        Err(refusal_of(connection, fence, &token.digest()).await?)
    }
}

/// Appends [`BLOCK_COMMITS`] to a `begin` statement, so that only [`commit()`] can commit its transaction.
pub(crate) fn blocking_commits(begin: &str) -> String {
    format!("{begin}; {BLOCK_COMMITS}")
}

impl Isolation {
    pub(crate) fn begin_statement(self) -> &'static str {
        match self {
            Self::ReadCommitted => "begin isolation level read committed",
            Self::RepeatableRead => "begin isolation level repeatable read",
            Self::Serializable => "begin isolation level serializable",
        }
    }
}

async fn begin(
    pool: &database::PrimaryPool,
    fences: &[(&FenceName, &Token)],
    statement: &str,
) -> Result<PgTransaction<'static>, Error> {
    let mut transaction = database::begin_with(pool, statement).await?;
    for (fence, token) in fences {
        try_enter(&mut transaction, fence, token, true).await?;
    }
    Ok(transaction)
}

/// Implements [`Database`] for a pool that converts to a [`database::PrimaryPool`].
macro_rules! postgres_database {
    ($pool:ty) => {
        /// Behind PgBouncer in transaction mode, connect with `statement-cache-capacity=0`.
        impl Database for $pool {
            type Transaction = PgTransaction<'static>;

            async fn begin_fenced(
                &self,
                fences: &[(&FenceName, &Token)],
                isolation: Isolation,
            ) -> Result<Self::Transaction, Error> {
                begin(&self.into(), fences, isolation.begin_statement()).await
            }

            async fn begin_blocking_commits(
                &self,
                fences: &[(&FenceName, &Token)],
                isolation: Isolation,
            ) -> Result<Self::Transaction, Error> {
                begin(
                    &self.into(),
                    fences,
                    &blocking_commits(isolation.begin_statement()),
                )
                .await
            }

            fn postgres_server(&self) -> Option<Arc<PgConnectOptions>> {
                Some(self.connect_options())
            }
        }
    };
}

postgres_database!(PgPool);
postgres_database!(database::PrimaryPool);

/// Commits a transaction that began with [`blocking_commits`].
///
/// Errors of the server stay as they are. One that leaves the outcome open, a loss and an earlier failure are
/// wrapped by [`Error::into_sqlx`].
pub(crate) async fn commit(
    mut transaction: PgTransaction<'static>,
    claims: &Claims,
    server: &PgConnectOptions,
) -> Result<(), sqlx::Error> {
    let outcome = commit::send(&mut transaction, &["close fencegate_commit"]).await;
    drop(transaction);
    let own_error = match outcome {
        CommitOutcome::Committed(_) => return Ok(()),
        CommitOutcome::RolledBack(error) if SqlState::InFailedTransaction.matches(&error) => {
            DatabaseError::Refused(
                "an earlier statement of the transaction failed, so nothing was committed".into(),
            )
        }
        CommitOutcome::RolledBack(error) if SqlState::UndefinedCursor.matches(&error) => ended_early(),
        CommitOutcome::RolledBack(error) => return Err(explain(error, claims, server).await),
        CommitOutcome::Unknown(error) => {
            claims.note_outage();
            DatabaseError::outcome_unknown(&error)
        }
    };
    Err(Error::Database(own_error).into_sqlx())
}

/// Fails if the transaction that began with [`blocking_commits`] is over, although it was not committed here.
/// Returns `false` if that cannot be told, because the connection is in an aborted transaction.
pub(crate) async fn require_open(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    // Moving by no row does not run the cursor's query.
    match connection.execute("move 0 in fencegate_commit").await {
        Ok(_) => Ok(true),
        Err(error) if SqlState::InFailedTransaction.matches(&error) => Ok(false),
        Err(error) if SqlState::UndefinedCursor.matches(&error) => {
            Err(Error::Database(ended_early()).into_sqlx())
        }
        Err(error) => Err(error),
    }
}

fn ended_early() -> DatabaseError {
    DatabaseError::Refused("a statement has ended the fenced transaction before its commit".into())
}

/// Returns the error of a transaction that was not committed. If a new holder has terminated the session,
/// returns the loss of the lease instead of the broken connection.
pub(crate) async fn explain(error: sqlx::Error, claims: &Claims, server: &PgConnectOptions) -> sqlx::Error {
    let loss = loss_behind(&error, claims, server).await;
    loss.map_or_else(|| before_commit(error), Error::into_sqlx)
}

/// Returns the loss of a lease, if the error comes from a session that a new holder has terminated.
pub(crate) async fn loss_behind(
    error: &sqlx::Error,
    claims: &Claims,
    server: &PgConnectOptions,
) -> Option<Error> {
    if !database::is_dead_connection(error) || database::is_from_read_only_server(error) {
        return None;
    }
    if claims.any_is(LeaseState::Lost) {
        return Some(Error::LeaseLost);
    }
    let loss = find_loss(claims, server).await;
    // Last, so that only what the work begins after this error counts as its recovery.
    claims.note_outage();
    loss.inspect(|loss| claims.report(loss))
}

/// Asks the server whether one of the tokens is stale. Returns `None` if none is, or if it does not respond.
pub(crate) async fn find_loss(claims: &Claims, server: &PgConnectOptions) -> Option<Error> {
    let enter_again = async {
        // Not from the pool: the broken connection may be its only one.
        let mut connection = server.connect().await?;
        let mut transaction = connection
            .begin_with(Isolation::ReadCommitted.begin_statement())
            .await?;
        let mut entered = Ok(());
        for (fence, token) in claims.tokens() {
            entered = entered.and(try_enter(&mut transaction, fence, token, false).await);
        }
        drop(transaction);
        let _ = connection.close().await;
        entered
    };
    let entered = tokio::time::timeout(EXPLANATION_TIMEOUT, enter_again).await;
    entered.ok()?.err().filter(Error::needs_new_lease)
}

impl FencedTransaction<PgTransaction<'static>> {
    /// Commits the transaction. If this process knows that the lease has ended, it rolls back instead.
    ///
    /// # Errors
    /// - [`Error::LeaseLost`] or [`Error::Refused`] if the lease has ended, or a new holder has terminated
    ///   the session. [`Error::needs_new_lease`] recognizes both.
    /// - [`DatabaseError::Conflict`] after a serialization failure. You can retry the transaction.
    /// - [`DatabaseError::Refused`] if an earlier statement has failed or has ended the transaction. sqlx's
    ///   own commit would report a success, although Postgres rolls back.
    /// - [`DatabaseError::Unavailable`] if the server has terminated the session before the commit.
    /// - [`DatabaseError::OutcomeUnknown`] if the connection broke, or no synchronous standby confirmed the
    ///   commit. Only in this case may the transaction have committed.
    /// - [`Error::Sql`] for other errors of the server, such as a violated deferred constraint.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction may or may not be committed.
    pub async fn commit(self) -> Result<(), Error> {
        let (claims, server) = (self.claims.clone(), self.server.clone());
        match server {
            Some(server) => Ok(commit(self.into_live()?, &claims, &server).await?),
            // A `Database` of the program's own has begun it.
            None => Ok(database::commit(self.into_live()?).await?),
        }
    }

    /// Rolls the transaction back, and waits for the server's response. Dropping the transaction also rolls
    /// it back, a little later.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Unavailable`] if the connection broke, and [`Error::Sql`] for other errors of
    /// sqlx. Nothing is committed in either case.
    ///
    /// # Cancel safety
    /// The transaction is rolled back even if you drop the future.
    pub async fn rollback(self) -> Result<(), Error> {
        Ok(self.into_inner().rollback().await.map_err(before_commit)?)
    }
}
