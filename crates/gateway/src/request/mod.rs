//! How a request runs: its session, its share of the connections, its statements, and its timeout.

pub(super) mod caller;
pub(super) mod connection_share;
pub(super) mod idempotency;
pub(super) mod outdated_plans;
mod prepared_lists;
pub(super) mod request_session;
pub(super) mod runner;
mod session_marker;
mod session_reset;
pub(super) mod statement;
