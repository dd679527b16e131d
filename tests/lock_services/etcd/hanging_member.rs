//! A member that hangs hinders no client.

use std::time::Instant;

use fencegate::Error;
use testkit::{EtcdCluster, LockCalls, Proxy};
use tokio::task::JoinSet;

use super::*;

/// Each prefers a random member, so that some prefer the one that hangs.
const PROCESS_COUNT: usize = 10;
const WORKER_COUNT: usize = 64;
const LOCK_COUNT: usize = 50;
/// Longer than the connection to a hanging member takes to be closed and opened again.
const LOAD_DURATION: Duration = Duration::from_secs(12);

fn of(fence: String) -> LockRequest {
    let mut request = once();
    request.fence = fence.parse().unwrap();
    request.ttl = Duration::from_secs(8);
    request
}

/// Renews a lock until the end, and repeats failed renewals.
async fn renew(locks: LockHandle, request: LockRequest, end: Instant) {
    while Instant::now() < end {
        match locks.renew_lock(&request.fence, &request.owner).await {
            Ok(term) => tokio::time::sleep(term.ttl / 4).await,
            Err(Error::LockServiceUnavailable { .. }) => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(error) => panic!("{error}"),
        }
    }
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();
}

/// Acquires and releases until the end. Returns the number of attempts, and of those that succeeded.
async fn work(locks: LockHandle, fence: String, end: Instant) -> (u32, u32) {
    let (mut attempts, mut successes) = (0, 0);
    while Instant::now() < end {
        attempts += 1;
        let request = of(fence.clone());
        if locks.acquire_lock(&request).await.is_ok() {
            successes += u32::from(locks.release_lock(&request.fence, &request.owner).await.is_ok());
        }
    }
    (attempts, successes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_hangs_hinders_no_client() {
    let cluster = EtcdCluster::start(3).await;
    let endpoints = cluster.endpoints().join(",");
    let mut processes = Vec::new();
    for _ in 0..PROCESS_COUNT {
        processes.push(connect(&endpoints).await);
    }
    let held: Vec<_> = (0..LOCK_COUNT)
        .map(|number| of(format!("held{number}")))
        .collect();
    for (request, locks) in held.iter().zip(processes.iter().cycle()) {
        locks.acquire_lock(request).await.unwrap();
    }

    let leader = cluster.leader().await.unwrap();
    cluster.members[(leader + 1) % 3].stop();
    let (end, mut renewals, mut workers) = (Instant::now() + LOAD_DURATION, JoinSet::new(), JoinSet::new());
    for (request, locks) in held.into_iter().zip(processes.iter().cycle()) {
        renewals.spawn(renew(locks.clone(), request, end));
    }
    for (number, locks) in (0..WORKER_COUNT).zip(processes.iter().cycle()) {
        workers.spawn(work(locks.clone(), format!("f{number}"), end));
    }
    renewals.join_all().await;
    for (attempts, successes) in workers.join_all().await {
        assert!(successes * 100 >= attempts * 95, "{successes} of {attempts}");
    }
}

/// A load balancer or a NAT has forgotten the connection. The caller gives each renewal up before etcd's
/// client does, as a lease with a short TTL would.
#[tokio::test]
async fn silent_connection_is_replaced() {
    let server = Etcd::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let (locks, request) = (connect(proxy.addr()).await, once());
    locks.acquire_lock(&request).await.unwrap();
    proxy.forget_open_connections();
    let renew = || locks.renew_lock(&request.fence, &request.owner);
    // Pings would find out after 13 seconds.
    eventually(Duration::from_secs(8), async || {
        matches!(
            tokio::time::timeout(Duration::from_millis(700), renew()).await,
            Ok(Ok(_))
        )
    })
    .await;
}
