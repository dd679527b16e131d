//! The layer that talks to Postgres. Other modules use only what this file exports.
//!
//! A statement runs either on the [`PrimaryPool`], or on a `PgSession`, which keeps one of the pool's
//! connections. If this layer runs the statement, and gets no answer within `STATEMENT_TIMEOUT`, it closes
//! the connection, and the outcome of a commit is unknown. There is no such limit for migrations, or for
//! statements that a caller sends on a transaction or a connection. Connections that died while idle are
//! replaced without an error.
//!
//! The guard and the fenced pool take connections themselves, because they use the application's pool.
//! `primary_pool/checkout.rs` decides between a login and an idle connection, and `sqlx_gaps` has the
//! workarounds for sqlx.

pub(crate) mod commit;
mod connection_errors;
mod connection_shortage;
pub(crate) mod direct_session;
mod pg_session;
mod pool_connector;
mod pool_limits;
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
    commit::{CommitOutcome, autocommit, commit, commit_within_deadline, send_and_clean_up},
    connection_errors::{is_from_foreign_server, is_from_read_only_server, is_usable_after},
    pg_session::PgSession,
    pool_limits::PoolLimits,
    primary_pool::{PoolSize, PrimaryPool, connect},
    sqlx_gaps::time_types::Timestamp,
    statements::{
        acquire, begin, begin_statement, begin_with, begin_without_standby_check, column, connection_limit,
        one, optional, rows, run_alone,
    },
    timeouts::{STATEMENT_TIMEOUT, WRITE_MAX_IDLE_WITHOUT_PING, within},
};
pub(crate) use self::{
    connection_errors::is_dead_connection,
    primary_pool::connect_with,
    revision::require_revision,
    sqlx_gaps::{replication_warning::replicated, time_types::whole_microseconds},
    timeouts::POOL_MAX_IDLE_WITHOUT_PING,
};
pub(super) use self::{pooler::MIXED_UP_STATEMENTS, sqlx_gaps::encryption_fallback::with_remedy};

/// A statement with its arguments.
pub type PgQuery<'q> = sqlx::query::Query<'q, sqlx::Postgres, sqlx::postgres::PgArguments>;
