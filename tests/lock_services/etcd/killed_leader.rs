//! Requests outlast the election after the leader is killed, whichever member a client uses.

use futures::future::join_all;
use testkit::{EtcdCluster, LockCalls, Proxy};

use super::*;

fn request_for(fence: String) -> LockRequest {
    let mut request = waiting();
    request.fence = fence.parse().unwrap();
    request
}

/// A client, and a lock that it holds.
struct Holder {
    /// Its member and its URL, for the message of a failure.
    case: String,
    locks: LockHandle,
    held: LockRequest,
    _proxy: Proxy,
}

impl Holder {
    /// A client chooses its member at random. So this connects again until a proxy shows that the client uses
    /// the member at `index`.
    async fn start(mut endpoints: Vec<String>, index: usize, case: String) -> Self {
        let proxy = Proxy::start(&endpoints[index]).await;
        endpoints[index] = proxy.addr().to_string();
        let held = request_for(format!("held: {case}"));
        loop {
            let locks = connect(endpoints.join(",")).await;
            // The second request leaves a spare etcd lease, as any client in use has. Without one, an
            // acquisition would wait for a new lease, and would send its write only after the election.
            locks.acquire_lock(&held).await.unwrap();
            let sent = proxy.traffic().bytes();
            let mut rival = once();
            rival.fence = held.fence.clone();
            locks.acquire_lock(&rival).await.unwrap_err();
            // More than a ping or an acknowledgement.
            if proxy.traffic().bytes() > sent + 200 {
                return Self {
                    case,
                    locks,
                    held,
                    _proxy: proxy,
                };
            }
            locks.release_lock(&held.fence, &held.owner).await.unwrap();
        }
    }

    async fn acquire_and_release(&self) {
        let Self {
            case, locks, held, ..
        } = self;
        let free = request_for(format!("free: {case}"));
        let (acquired, released) = tokio::join!(
            locks.acquire_lock(&free),
            locks.release_lock(&held.fence, &held.owner)
        );
        acquired.expect(case);
        released.expect(case);
    }
}

#[tokio::test]
async fn acquisition_and_release_succeed_with_the_leader_in_each_position() {
    let mut cluster = EtcdCluster::start(3).await;
    let leader = cluster.leader().await.unwrap();
    let mut holders = Vec::new();
    for position in 0..3 {
        let mut endpoints = cluster.endpoints();
        endpoints.swap(leader, position);
        for index in 0..3 {
            let case = format!("leader at {position}, client at {index}");
            holders.push(Holder::start(endpoints.clone(), index, case).await);
        }
    }
    let leader = cluster.leader().await.unwrap();
    cluster.members[leader].kill9();
    join_all(holders.iter().map(Holder::acquire_and_release)).await;

    let survivor = &cluster.members[(leader + 1) % 3];
    let keys = survivor.control(&["get", "--prefix", "--keys-only", "fencegate/locks/"]);
    assert_eq!(keys.matches("free").count(), holders.len(), "{keys}");
    assert!(!keys.contains("held"), "{keys}");
}
