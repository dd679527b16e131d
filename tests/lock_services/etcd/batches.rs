//! Requests for several fences that share a transaction.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use fencegate::Error;
use futures::future::join_all;
use testkit::{LockCalls, Proxy};
use tokio::task::JoinSet;

use super::*;

fn once_at(fence: usize) -> LockRequest {
    let mut request = once();
    request.fence = format!("f{fence}").parse().unwrap();
    request
}

/// A lock that is requested in the same moment in which it is released.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_lock_has_one_holder_and_a_higher_number() {
    let server = Etcd::start().await;
    let locks = connect(server.endpoint()).await;
    let mut workers = JoinSet::new();
    for fence in 0..16 {
        // The number of the lock while it is held, and its negative afterwards.
        let last = Arc::new(AtomicI64::new(0));
        for _ in 0..4 {
            let (locks, last) = (locks.clone(), last.clone());
            workers.spawn(async move {
                let mut acquired = 0;
                while acquired < 50 {
                    let request = once_at(fence);
                    let number = match locks.acquire_lock(&request).await {
                        Ok(lock) => lock.number.unwrap(),
                        Err(Error::Held { .. }) => continue,
                        Err(error) => panic!("{error}"),
                    };
                    let before = last.swap(number, Ordering::SeqCst);
                    assert!(before <= 0, "{before} was held when {number} was granted");
                    assert!(number > -before, "{number} came after {}", -before);
                    tokio::task::yield_now().await;
                    assert_eq!(last.swap(-number, Ordering::SeqCst), number);
                    locks.release_lock(&request.fence, &request.owner).await.unwrap();
                    acquired += 1;
                }
            });
        }
    }
    workers.join_all().await;
}

/// etcd refuses a whole transaction if one of its leases has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ended_lease_affects_no_other_fence() {
    let server = Etcd::start().await;
    let locks = connect(server.endpoint()).await;
    let mut client = plain_client(&server).await;
    for round in 0..10 {
        let requests: Vec<_> = (0..16).map(once_at).collect();
        for granted in join_all(requests.iter().map(|request| locks.acquire_lock(request))).await {
            granted.unwrap_or_else(|error| panic!("round {round}: {error}"));
        }
        let releases = requests
            .iter()
            .map(|request| locks.release_lock(&request.fence, &request.owner));
        for released in join_all(releases).await {
            released.unwrap();
        }
        let lease = client.leases().await.unwrap().leases()[round % 3].id();
        client.lease_revoke(lease).await.unwrap();
    }
}

/// The connection breaks after etcd has executed a batch. Each of its requests is sent again.
#[tokio::test]
async fn requests_of_a_lost_batch_are_repeated() {
    let server = Etcd::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let locks = connect(proxy.addr()).await;
    let requests: Vec<_> = (0..16).map(once_at).collect();
    let acquire_all = async || join_all(requests.iter().map(|request| locks.acquire_lock(request))).await;
    // Leaves spare sessions, so that the next requests are sent at the same moment.
    acquire_all().await;
    for request in &requests {
        assert!(locks.release_lock(&request.fence, &request.owner).await.unwrap());
    }

    let names = |bytes: &[u8], key: &[u8]| bytes.windows(key.len()).any(|window| window == key);
    let cut = proxy.cut_on_request(move |bytes| names(bytes, b"locks/f1/") && names(bytes, b"locks/f2/"));
    let granted = acquire_all().await;
    tokio::time::timeout(CONDITION_TIMEOUT, cut)
        .await
        .expect("no batch was lost")
        .unwrap();
    for (request, granted) in requests.iter().zip(granted) {
        let holder = locks.lock_status(&request.fence).await.unwrap().holder.unwrap();
        assert_eq!(holder.number, granted.unwrap().number);
    }
}
