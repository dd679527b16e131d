//! A slow lock service keeps working, and a silent connection costs only seconds.

use std::time::Duration;

use fencegate::{AcquireOptions, FenceName, Lease, Locks};
use futures::future::{join_all, select_all};
use tempfile::TempDir;
use testkit::{Etcd, Proxy, Redis, ZooKeeper, eventually, eventually::CONDITION_TIMEOUT, folder};
use tokio::time::timeout;

/// A client that reaches each server through a proxy.
struct Network {
    locks: Locks,
    proxies: Vec<Proxy>,
    _folder: TempDir,
}

impl Network {
    async fn start(scheme: &str, servers: Vec<String>) -> Self {
        let proxies = join_all(servers.iter().map(Proxy::start)).await;
        let addresses: Vec<_> = proxies.iter().map(|proxy| proxy.addr().to_string()).collect();
        let url = format!("{scheme}://{}", addresses.join(","));
        let folder = folder("slow-servers");
        let store = format!("sqlite:{}", folder.path().join("fences.db").display());
        let (locks, store) = fencegate_gateway::open(&store, Some(&url)).await.unwrap();
        store.migrate().await.unwrap();
        Self {
            locks,
            proxies,
            _folder: folder,
        }
    }

    /// Delays each response by at least this time, and at most twice as long.
    fn slow_down(&self, round_trip: Duration) {
        self.proxies.iter().for_each(|proxy| proxy.delay(round_trip / 2));
    }

    /// Renews, releases and acquires after a fault has begun, without retries.
    async fn assert_works_after(&self, fault: impl FnOnce(&Self)) {
        let locks = &self.locks;
        let held = locks.acquire_grant(&name("a"), options()).await.unwrap();
        fault(self);
        locks.renew(&held.fence, &held.token).await.unwrap();
        assert!(locks.release(&held.fence, &held.token).await.unwrap());
        let next = locks.acquire_grant(&held.fence, options()).await.unwrap();
        assert!(next.token.number() > held.token.number());
    }

    fn forget_connections(&self) {
        self.proxies.iter().for_each(Proxy::forget_open_connections);
    }
}

fn name(fence: &str) -> FenceName {
    fence.parse().unwrap()
}

/// With this TTL, ZooKeeper's client library takes longer to leave a silent server than a request waits.
fn options() -> AcquireOptions {
    AcquireOptions {
        ttl: Duration::from_secs(60),
        wait: CONDITION_TIMEOUT * 2,
        ..AcquireOptions::default()
    }
}

const SLOW_ROUND_TRIP: Duration = Duration::from_millis(1200);

#[tokio::test]
async fn slow_etcd_with_three_addresses_works() {
    let server = Etcd::start().await;
    let network = Network::start("etcd", vec![server.endpoint(); 3]).await;
    network
        .assert_works_after(|network| network.slow_down(SLOW_ROUND_TRIP))
        .await;
}

#[tokio::test]
async fn slow_zookeeper_works() {
    let server = ZooKeeper::start().await;
    let network = Network::start("zookeeper", vec![server.endpoint()]).await;
    network
        .assert_works_after(|network| network.slow_down(SLOW_ROUND_TRIP * 2))
        .await;
}

#[tokio::test]
async fn zookeeper_renews_for_a_caller_that_waits_less_than_a_round_trip() {
    const ROUND_TRIP: Duration = Duration::from_secs(3);
    let server = ZooKeeper::start().await;
    let network = Network::start("zookeeper", vec![server.endpoint()]).await;
    let ttl = Duration::from_secs(20);
    let options = AcquireOptions { ttl, ..options() };
    let held = network.locks.acquire_grant(&name("a"), options).await.unwrap();
    let renew = || timeout(ROUND_TRIP / 2, network.locks.renew(&held.fence, &held.token));
    network.slow_down(ROUND_TRIP);
    let mut deadline = held.term.deadline;
    while !held.term.deadline.has_passed() {
        if let Ok(term) = renew().await {
            deadline = term.unwrap().deadline;
            assert!(deadline.remaining() <= ttl - ROUND_TRIP);
        }
        assert!(!deadline.has_passed());
    }

    // A response renews the lock only once, so a caller notices when no more arrive.
    network.proxies[0].pause();
    let renewals = [renew().await, renew().await, renew().await, renew().await];
    assert!(renewals[3].is_err(), "{renewals:?}");
}

#[tokio::test]
async fn slow_redis_works() {
    let server = Redis::start().await;
    let network = Network::start("redis", vec![server.endpoint()]).await;
    network
        .assert_works_after(|network| network.slow_down(SLOW_ROUND_TRIP))
        .await;
}

#[tokio::test]
async fn slow_redlock_works() {
    let servers = join_all([(); 3].map(|()| Redis::start())).await;
    let network = Network::start("redlock", servers.iter().map(Redis::endpoint).collect()).await;
    network
        .assert_works_after(|network| network.slow_down(SLOW_ROUND_TRIP))
        .await;
}

#[tokio::test]
async fn silent_connection_to_redis_fails_no_renewal() {
    let server = Redis::start().await;
    let network = Network::start("redis", vec![server.endpoint()]).await;
    network.assert_works_after(Network::forget_connections).await;
}

/// The client begins with a random address, and moves on to the other one when that is silent.
#[tokio::test]
async fn write_to_a_silent_etcd_member_is_repeated_at_the_next_one() {
    let server = Etcd::start().await;
    let Network { locks, proxies, .. } = &Network::start("etcd", vec![server.endpoint(); 2]).await;
    for proxy in proxies {
        let held = locks.acquire_grant(&name("a"), options()).await.unwrap();
        proxy.pause();
        locks.release(&held.fence, &held.token).await.unwrap();
        assert!(locks.holder("a").await.unwrap().is_none());
        proxy.resume();
    }
}

#[tokio::test]
async fn stand_in_serves_the_holders_and_waiters_of_a_silent_zookeeper_session() {
    let server = ZooKeeper::start().await;
    let network = Network::start("zookeeper", vec![server.endpoint()]).await;
    let locks = &network.locks;
    let acquire = |fence| {
        let locks = locks.clone();
        tokio::spawn(async move { locks.acquire_grant(&name(fence), options()).await.unwrap() })
    };
    let wanted = acquire("wanted").await.unwrap();
    let waiter = acquire("wanted");
    eventually(CONDITION_TIMEOUT, async || {
        locks.status(&wanted.fence).await.unwrap().waiting == Some(1)
    })
    .await;
    let kept = acquire("kept").await.unwrap();

    network.forget_connections();
    let newcomer = acquire("free");
    let (renewed, released) = tokio::join!(
        locks.renew(&kept.fence, &kept.token),
        locks.release(&wanted.fence, &wanted.token)
    );
    assert!(renewed.is_ok() && released.is_ok(), "{renewed:?}, {released:?}");
    newcomer.await.unwrap();
    let next = timeout(CONDITION_TIMEOUT / 2, waiter)
        .await
        .expect("the waiter is woken")
        .unwrap();
    assert!(
        next.token.number() < kept.token.number(),
        "the waiter has lost its position"
    );

    // The silent session may expire, so no lock may have stayed in it.
    let observer = zookeeper_client::Client::connector().with_session_timeout(CONDITION_TIMEOUT);
    let observer = observer.connect(&server.endpoint()).await.unwrap();
    for grant in [kept, next] {
        let queue = format!("/fencegate/locks/{}", grant.fence);
        let names = observer.list_children(&queue).await.unwrap();
        let [name] = &names[..] else { panic!("{names:?}") };
        let znode = observer
            .check_stat(&format!("{queue}/{name}"))
            .await
            .unwrap()
            .unwrap();
        assert!(znode.czxid > grant.token.number(), "{queue} was not adopted");
    }
}

/// One after the other, these renewals would take longer than the TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leases_outlast_their_ttl_in_a_slow_etcd() {
    const TTL: Duration = Duration::from_secs(20);
    let server = Etcd::start().await;
    let network = Network::start("etcd", vec![server.endpoint(); 3]).await;
    let mut leases = Vec::new();
    for number in 0..16 {
        leases.push(
            network
                .locks
                .acquire(name(&format!("f{number}")), TTL)
                .await
                .unwrap(),
        );
    }
    network.slow_down(SLOW_ROUND_TRIP);
    let first_loss = select_all(leases.iter().map(Lease::lost).map(Box::pin));
    assert!(
        timeout(TTL * 11 / 10, first_loss).await.is_err(),
        "a lease was lost"
    );
    network.slow_down(Duration::ZERO);
    for lease in &leases {
        lease.renew().await.unwrap();
    }
}
