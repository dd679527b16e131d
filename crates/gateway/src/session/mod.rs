//! How a request runs: its connection, its session, its idempotency key, and its timeout. The layers above
//! build its statements.

pub(crate) mod batcher;
pub(crate) mod caller;
pub(crate) mod idempotency;
pub(crate) mod keyed_semaphore;
pub(crate) mod outdated_plans;
mod prepared_lists;
pub(crate) mod request_session;
pub(crate) mod runner;
mod session_marker;
pub(crate) mod session_pool;
mod session_reset;
pub(crate) mod statement;
