//! How a request runs: its session, its share of the connections, its statements, and its timeout.

pub(crate) mod caller;
pub(crate) mod connection_share;
pub(crate) mod idempotency;
pub(crate) mod outdated_plans;
pub(crate) mod pending_transaction;
mod prepared_lists;
pub(crate) mod request_session;
pub(crate) mod runner;
mod session_marker;
mod session_reset;
pub(crate) mod statement;
