//! Commits in Postgres, and what became of them.
//!
//! An error does not prove a rollback, and a success does not prove a durable commit. The session may be
//! terminated during the commit, a cancel may hit the statement after it, and a cancelled wait for a
//! synchronous standby is only a warning.

use futures::TryStreamExt;
use sqlx::{
    AssertSqlSafe, Connection, Either, Executor, PgConnection, Postgres, Transaction,
    postgres::{PgDatabaseError, PgRow, PgSeverity},
};

use super::{sqlx_gaps::replication_warning::replicated, timeouts::STATEMENT_TIMEOUT};
use crate::database::{DatabaseError, SqlClass, SqlState};

/// The function in which Postgres terminates a session, for an administrator or after a timeout.
const TERMINATING_ROUTINE: &str = "ProcessInterrupts";

/// Makes sure that the server sends its warning about a standby. This statement also fails in an aborted
/// transaction, where `commit` would roll back and report a success.
const FIRST_STATEMENT: &str = "set local client_min_messages to warning";

/// What became of a commit.
#[derive(Debug)]
pub enum CommitOutcome {
    /// The transaction is committed, as durably as the server is configured to. Contains the rows of the
    /// statements that were sent with the commit.
    Committed(Vec<PgRow>),
    /// Nothing was written, and nothing will be.
    RolledBack(sqlx::Error),
    /// The transaction may have been committed, or may still be.
    Unknown(sqlx::Error),
}

impl CommitOutcome {
    /// Returns the outcome of a statement that was sent as a transaction of its own. The caller has wrapped
    /// it in [`replicated`].
    pub(crate) fn of_statement(result: Result<Vec<PgRow>, sqlx::Error>) -> Self {
        match result {
            Ok(rows) => Self::Committed(rows),
            Err(error) => Self::of_error(error, true),
        }
    }

    /// `may_be_committing` is false if the server's results end before the `commit`.
    fn of_error(error: sqlx::Error, may_be_committing: bool) -> Self {
        let is_rolled_back = match &error {
            // A pooler has lost its server.
            error if SqlClass::of(error) == Some(SqlClass::Connection) => false,
            // Postgres sends its pending results before it terminates a session. Any other fatal error may
            // come from a pooler, which chooses its own SQLSTATE, and may have dropped the results.
            sqlx::Error::Database(cause) => {
                cause.try_downcast_ref().is_some_and(|cause: &PgDatabaseError| {
                    cause.severity() == PgSeverity::Error
                        || !may_be_committing && cause.routine() == Some(TERMINATING_ROUTINE)
                })
            }
            // Nothing was sent.
            sqlx::Error::Encode(_) | sqlx::Error::PoolTimedOut | sqlx::Error::PoolClosed => true,
            _ => false,
        };
        if is_rolled_back {
            Self::RolledBack(error)
        } else {
            Self::Unknown(error)
        }
    }

    /// Returns the rows of a transaction of fencegate's own, or its error.
    pub(crate) fn into_result(self) -> Result<Vec<PgRow>, DatabaseError> {
        match self {
            Self::Committed(rows) => Ok(rows),
            Self::RolledBack(error) if SqlState::InFailedTransaction.matches(&error) => {
                Err(DatabaseError::Refused(
                    "an earlier statement of the transaction failed, so nothing was committed".into(),
                ))
            }
            Self::RolledBack(error) => Err(error.into()),
            Self::Unknown(error) => Err(DatabaseError::outcome_unknown(&error)),
        }
    }
}

/// Sends a statement that commits by itself. It must return a row, because only that row tells whether a
/// terminated session had reached its commit.
///
/// # Cancel safety
/// The statement may or may not be committed.
pub async fn autocommit(connection: &mut PgConnection, statement: super::PgQuery<'_>) -> CommitOutcome {
    let mut rows = Vec::new();
    let sent = replicated(async {
        let mut results = statement.fetch(connection);
        while let Some(row) = results.try_next().await? {
            rows.push(row);
        }
        Ok(())
    });
    match sent.await {
        Ok(()) => CommitOutcome::Committed(rows),
        Err(error) => CommitOutcome::of_error(error, !rows.is_empty()),
    }
}

/// Sends these statements and `commit` in one round trip. Each string must be a single statement, without
/// untrusted text.
///
/// If sqlx has begun the transaction, drop its `Transaction` afterwards. Otherwise the caller has to roll
/// back after [`CommitOutcome::RolledBack`].
///
/// # Cancel safety
/// The transaction may or may not be committed.
pub(crate) async fn send(connection: &mut PgConnection, last_statements: &[&str]) -> CommitOutcome {
    send_and_clean_up(connection, last_statements, &[]).await.0
}

/// Like [`send`], and runs the statements `cleanup` in a transaction that follows at once, in the same round
/// trip. Their failure does not change the outcome, and leaves that transaction open. Also returns whether
/// the server has ended its transaction, as it does if the commit itself fails.
pub async fn send_and_clean_up(
    connection: &mut PgConnection,
    last_statements: &[&str],
    cleanup: &[&str],
) -> (CommitOutcome, bool) {
    let mut statements = [&[FIRST_STATEMENT], last_statements].concat();
    let before_commit = statements.len();
    if !cleanup.is_empty() {
        statements.push("commit and chain");
        statements.extend(cleanup);
    }
    statements.push("commit");
    // sqlx cannot be told that its transaction is over. Begin an empty one for sqlx to roll back.
    if connection.is_in_transaction() {
        statements.push("begin");
    }
    let (mut completed, mut rows) = (0, Vec::new());
    let sent = replicated(async {
        let mut results = connection.fetch_many(AssertSqlSafe(statements.join("; ")));
        loop {
            match results.try_next().await {
                Ok(Some(Either::Left(_))) => completed += 1,
                Ok(Some(Either::Right(row))) => rows.push(row),
                Ok(None) => return Ok(true),
                // A cancel that arrives during a commit hits whatever comes next.
                Err(_) if completed > before_commit => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    });
    match sent.await {
        Ok(has_ended) => (CommitOutcome::Committed(rows), has_ended),
        Err(error) => {
            let has_reached_commit = completed >= before_commit;
            (
                CommitOutcome::of_error(error, has_reached_commit),
                has_reached_commit,
            )
        }
    }
}

/// Commits a transaction that sqlx has begun.
///
/// # Errors
/// [`DatabaseError::OutcomeUnknown`] if the connection broke at the commit, or no synchronous standby
/// confirmed it. [`DatabaseError::Refused`] if an earlier statement of the transaction has failed.
///
/// # Cancel safety
/// The transaction may or may not be committed.
pub async fn commit(mut transaction: Transaction<'_, Postgres>) -> Result<(), DatabaseError> {
    send(&mut transaction, &[]).await.into_result().map(drop)
}

/// Like [`commit`], but returns [`DatabaseError::OutcomeUnknown`] after [`STATEMENT_TIMEOUT`].
pub async fn commit_within_deadline(transaction: Transaction<'_, Postgres>) -> Result<(), DatabaseError> {
    let committed = tokio::time::timeout(STATEMENT_TIMEOUT, commit(transaction)).await;
    let late = "the database did not answer the commit in time";
    committed.unwrap_or_else(|_| Err(DatabaseError::OutcomeUnknown(late.into())))
}
