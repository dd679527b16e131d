//! The layer that talks to Postgres. Other modules use only what this file exports.
//!
//! A statement runs either on the [`PrimaryPool`], or on a `PgSession`, which keeps one of the pool's
//! connections. If this layer runs the statement, and gets no answer within `STATEMENT_TIMEOUT`, it closes
//! the connection, and the outcome of a commit is unknown. There is no such limit for migrations, or for
//! statements that a caller sends on a transaction or a connection. Connections that died while idle are
//! replaced without an error.

pub(crate) mod commit;
mod connection_errors;
mod connection_shortage;
pub(crate) mod direct_session;
mod name_patterns;
mod pg_session;
mod pool_connector;
mod pool_shares;
mod pooler;
mod primary_pool;
mod primary_search;
mod revision;
pub mod schema;
mod server_facts;
mod server_group;
mod server_list;
mod session_setup;
mod sqlx_gaps;
mod statements;
mod timeouts;

pub use self::{
    commit::commit,
    name_patterns::{LOCAL_NAME_PATTERN, SQL_NAME_PATTERN},
    primary_pool::{PoolSize, PrimaryPool, connect},
    statements::{acquire, begin, begin_without_standby_check, connection_limit, rows, run_alone},
};
pub(crate) use self::{
    commit::commit_within_deadline,
    connection_errors::{is_dead_connection, is_from_read_only_server, is_usable_after},
    pg_session::PgSession,
    primary_pool::connect_with,
    revision::require_revision,
    sqlx_gaps::{
        replication_warning::replicated,
        time_types::{Timestamp, whole_microseconds},
    },
    statements::{begin_with, column, one, optional},
    timeouts::POOL_MAX_IDLE_WITHOUT_PING,
};
#[cfg(feature = "store")]
pub(crate) use self::{
    connection_errors::is_from_foreign_server,
    pool_shares::PoolShares,
    statements::begin_statement,
    timeouts::{STATEMENT_TIMEOUT, WRITE_MAX_IDLE_WITHOUT_PING, within},
};
pub(super) use self::{pooler::MIXED_UP_STATEMENTS, sqlx_gaps::encryption_fallback::with_remedy};

/// A statement with its arguments.
pub(crate) type PgQuery<'q> = sqlx::query::Query<'q, sqlx::Postgres, sqlx::postgres::PgArguments>;
