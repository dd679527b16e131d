//! How a request runs: its session, its share of the connections, its statements, and its timeout.

pub(crate) mod caller;
pub(crate) mod idempotency;
pub(crate) mod outdated_plans;
mod prepared_lists;
pub(crate) mod request_session;
pub(crate) mod runner;
mod session_marker;
pub(crate) mod session_pool;
mod session_reset;
pub(crate) mod statement;
