//! redis-py's `Lock` and ours exclude each other.

use std::{path::Path, time::Duration};

use fencegate::{
    Error,
    internal::{lock::LockRequest, types::token::LockOwner},
};
use testkit::{LockCalls, Redis, eventually::in_time, installed_programs};
use tokio::process::Command;

use super::external_client::ExternalClient;

const LOCK_KEY: &str = "fencegate/locks/a";
const LONG_TTL: Duration = Duration::from_secs(60);

/// A Python program with a lock of redis-py.
fn redis_py(server: &Redis) -> ExternalClient {
    installed_programs::require(
        Path::new("/usr/lib/python3/dist-packages/redis/lock.py"),
        "python3-redis",
    );
    // Debian's Python, which finds Debian's packages.
    let mut command = Command::new("/usr/bin/python3");
    command.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/lock_services/interop/redis_py.py"
    ));
    command.arg(server.port().to_string());
    ExternalClient::start(command)
}

/// A request of a new owner.
fn request(wait: Duration) -> LockRequest {
    let mut owner = [0; 32];
    getrandom::fill(&mut owner).unwrap();
    let mut request = LockRequest::new("a".parse().unwrap(), LockOwner::from(owner), LONG_TTL);
    request.wait = wait;
    request
}

#[tokio::test]
async fn external_lock_excludes_leases() {
    let server = Redis::start().await;
    let (locks, mut python) = (
        testkit::open_lock_service(&server.url()).unwrap(),
        redis_py(&server),
    );
    assert_eq!(python.ask(&format!("acquire {LOCK_KEY} 60 0")).await, "acquired");
    let error = locks.acquire_lock(&request(Duration::ZERO)).await.unwrap_err();
    assert!(matches!(error, Error::Held { .. }), "{error}");

    let ours = request(LONG_TTL);
    let (acquired, ()) = tokio::join!(in_time(locks.acquire_lock(&ours)), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(python.ask("release").await, "released");
    });
    acquired.unwrap();
    assert_eq!(python.ask(&format!("acquire {LOCK_KEY} 60 0")).await, "busy");
}

#[tokio::test]
async fn lease_excludes_external_locks() {
    let server = Redis::start().await;
    let (locks, mut python) = (
        testkit::open_lock_service(&server.url()).unwrap(),
        redis_py(&server),
    );
    let ours = request(Duration::ZERO);
    locks.acquire_lock(&ours).await.unwrap();
    assert_eq!(python.ask(&format!("acquire {LOCK_KEY} 60 0")).await, "busy");
    python.tell(&format!("acquire {LOCK_KEY} 60 30")).await;
    locks.renew_lock(&ours.fence, &ours.owner).await.unwrap();
    locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
    assert_eq!(python.answer().await, "acquired");
    assert!(matches!(
        locks.renew_lock(&ours.fence, &ours.owner).await,
        Err(Error::LeaseLost)
    ));
    // A late release does not release their lock.
    locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
    assert!(matches!(
        locks.acquire_lock(&request(Duration::ZERO)).await,
        Err(Error::Held { .. })
    ));
}

#[tokio::test]
async fn their_late_release_spares_our_lock() {
    let server = Redis::start().await;
    let (locks, mut python) = (
        testkit::open_lock_service(&server.url()).unwrap(),
        redis_py(&server),
    );
    assert_eq!(python.ask(&format!("acquire {LOCK_KEY} 0.3 0")).await, "acquired");
    let ours = request(LONG_TTL);
    locks.acquire_lock(&ours).await.unwrap();
    assert_eq!(python.ask("release").await, "not owned");
    locks.renew_lock(&ours.fence, &ours.owner).await.unwrap();
}

#[tokio::test]
async fn both_take_turns_under_contention() {
    let server = Redis::start().await;
    let (locks, mut python) = (
        testkit::open_lock_service(&server.url()).unwrap(),
        redis_py(&server),
    );
    for _ in 0..20 {
        assert_eq!(python.ask(&format!("acquire {LOCK_KEY} 60 30")).await, "acquired");
        let ours = request(LONG_TTL);
        let (acquired, answer) = tokio::join!(locks.acquire_lock(&ours), python.ask("release"));
        assert_eq!(answer, "released");
        acquired.unwrap();
        python.tell(&format!("acquire {LOCK_KEY} 60 30")).await;
        locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
        assert_eq!(python.answer().await, "acquired");
        assert_eq!(python.ask("release").await, "released");
    }
}
