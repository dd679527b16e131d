//! The lock service in one Redis server. `tests/core/conformance` has the tests for every service.

mod busy_connection;
mod cluster;
mod expiry;
mod external_locks;
mod lost_responses;
mod sentinel;
mod waiting;

use std::time::Duration;

use fencegate::{
    FenceName,
    internal::{lock::LockRequest, types::token::LockOwner},
};
use redis::aio::MultiplexedConnection;
use testkit::{LockCalls, LockHandle, eventually::CONDITION_TIMEOUT};

/// A TTL that outlasts every test: a lock that is left behind stays.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// Key of the lock of the fence `a`.
const LOCK_KEY: &str = "fencegate/locks/a";

/// A request of a new owner that tries once.
fn request(fence: &str) -> LockRequest {
    let mut owner = [0; 32];
    getrandom::fill(&mut owner).unwrap();
    LockRequest::new(name(fence), LockOwner::from(owner), LONG_TTL)
}

/// A request of a new owner that waits for up to a minute.
fn waiting(fence: &str) -> LockRequest {
    let mut request = request(fence);
    request.wait = Duration::from_secs(60);
    request
}

fn name(fence: &str) -> FenceName {
    fence.parse().unwrap()
}

fn locks(url: &str) -> LockHandle {
    testkit::open_lock_service(url).unwrap()
}

async fn is_free(locks: &LockHandle, fence: &str) -> bool {
    locks
        .lock_status(&name(fence))
        .await
        .is_ok_and(|status| status.holder.is_none())
}

/// How many scripts the server has run.
async fn script_calls(connection: &mut MultiplexedConnection) -> u64 {
    let mut info = redis::cmd("INFO");
    let text: String = info.arg("commandstats").query_async(connection).await.unwrap();
    let line = text.lines().find(|line| line.starts_with("cmdstat_evalsha:"));
    line.and_then(|line| line.split_once("calls=")?.1.split(',').next()?.parse().ok())
        .unwrap_or(0)
}
