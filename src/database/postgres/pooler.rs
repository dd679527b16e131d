//! Detection of a connection pooler between this program and Postgres.
//!
//! A pooler in transaction mode may give each transaction a different session. sqlx uses the same names for
//! the prepared statements of every connection, so a name can then refer to another client's statement.
//! Mistaking a direct connection for a pooled one only costs round trips, so when in doubt, this module
//! assumes a pooler.
//!
//! A connection counts as direct only with the proof of [`direct_session`]. A pooler could forward startup
//! messages and share its sessions all the same. So the session must also be unused, two transactions in a
//! row must get it, and a second connection must get another one.

use sqlx::{Connection, PgConnection, Row, postgres::PgConnectOptions};

use super::direct_session;
use crate::database::SqlState;

/// The SQL of the column `is_unused`. A new session has no prepared statements, and none of the settings that
/// `session_setup::prepare` makes on direct connections.
macro_rules! is_unused_column {
    () => {
        "not exists (select from pg_prepared_statements)
         and not exists (select from pg_settings
                          where name = 'tcp_keepalives_count' and source = 'session') as is_unused"
    };
}
pub(super) use is_unused_column;

/// Whether this statement is prepared under a name that does not come from sqlx.
const IS_RENAMED: &str = "
    select exists (select from pg_prepared_statements
                    where name not like '%sqlx%' and statement = current_query())";

/// The error message for an application's own pool behind PgBouncer in transaction mode, if PgBouncer is
/// older than 1.21 or has no `max_prepared_statements`.
pub(crate) const MIXED_UP_STATEMENTS: &str = "a connection pooler mixes up the prepared statements of its \
    clients: use PgBouncer 1.21 or newer with max_prepared_statements, or connect to Postgres itself";

/// The kind of pooler between this program and Postgres. Each variant needs more precautions than the one
/// before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pooler {
    /// The connection has a session of its own.
    #[default]
    Absent,
    /// A pooler that prepares each statement in every session that needs it, as PgBouncer 1.21 does with
    /// `max_prepared_statements`.
    KeepsStatements,
    /// A statement that was prepared in one transaction can be missing in the next, or be another client's.
    ForgetsStatements,
}

/// Examines an idle connection that `session_setup::prepare` took for a direct one. It may be the first
/// client of a new session behind a pooler that passes startup messages on. Such a pooler gives the idle
/// session to a second connection, or gives the second connection's session to the first one afterwards.
pub(super) async fn detect_sharing(
    first: &mut PgConnection,
    options: &PgConnectOptions,
) -> Result<Pooler, sqlx::Error> {
    let mut second = match PgConnection::connect_with(options).await {
        // A pooler would have needed no further session.
        Err(error) if direct_session::is_out_of_connections(&error) => return Ok(Pooler::Absent),
        second => second?,
    };
    let is_separate = has_unused_session(&mut second).await? && !has_unused_session(first).await?;
    let pooler = if is_separate {
        Pooler::Absent
    } else {
        classify(&mut second).await?
    };
    second.close().await?;
    Ok(pooler)
}

/// Returns the kind of pooler that is in front of this connection.
pub(super) async fn classify(connection: &mut PgConnection) -> Result<Pooler, sqlx::Error> {
    let mut transaction = connection.begin().await?;
    let is_renamed = sqlx::query_scalar(IS_RENAMED).fetch_one(&mut *transaction).await;
    transaction.rollback().await?;
    match is_renamed {
        Ok(true) => Ok(Pooler::KeepsStatements),
        Err(error) if !has_mixed_up_statements(&error) => Err(error),
        _ => Ok(Pooler::ForgetsStatements),
    }
}

async fn has_unused_session(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let row = sqlx::raw_sql(concat!("select ", is_unused_column!())).fetch_one(connection);
    row.await?.try_get(0)
}

/// Returns whether the session lacks a statement of this connection, or has another client's.
pub(super) fn has_mixed_up_statements(error: &sqlx::Error) -> bool {
    matches!(
        SqlState::of(error),
        Some(SqlState::DuplicatePreparedStatement | SqlState::UndefinedPreparedStatement)
    )
}
