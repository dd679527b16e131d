//! The load that a client puts on each lock service, measured by a proxy. SQLite has no requests to count.

use std::{any::Any, cell::Cell, time::Duration};

use fencegate::{AcquireOptions, Error, Locks, connect};
use futures::future::join_all;
use testkit::{Backend, Proxy, backend::name, eventually::CONDITION_TIMEOUT};
use tokio::time::sleep;

use super::{LONG_TTL, acquire, assert_held};

/// A lock service in which another process holds the fence `held`.
struct Service {
    /// Both connect through the proxies. The service refuses the login of the second.
    client: Locks,
    refused: Locks,
    proxies: Vec<Proxy>,
    _servers: Box<dyn Any + Send + Sync>,
}

impl Service {
    /// Returns the pieces of data that the busiest server gets during `work`.
    async fn requests_during(&self, work: impl Future<Output = ()>) -> usize {
        let counts = || self.proxies.iter().map(|proxy| proxy.traffic().pieces());
        let before: Vec<_> = counts().collect();
        work.await;
        counts()
            .zip(before)
            .map(|(now, before)| now - before)
            .max()
            .unwrap()
    }
}

fn waiting(wait: Duration) -> AcquireOptions {
    AcquireOptions {
        ttl: LONG_TTL,
        wait,
        ..AcquireOptions::default()
    }
}

async fn waiter_and_refused_client_send_few_requests(service: Service) {
    const WINDOW: Duration = Duration::from_secs(3);
    assert_held(&service.client, "held", waiting(Duration::ZERO)).await;
    let of_waiter = service.requests_during(assert_held(&service.client, "held", waiting(WINDOW)));
    let of_waiter = of_waiter.await;
    assert!(
        (1..=100).contains(&of_waiter),
        "a waiter sent {of_waiter} requests"
    );

    let fence = name("held");
    let refusals = (0..10).map(|_| service.refused.acquire_grant(&fence, waiting(CONDITION_TIMEOUT)));
    for refusal in join_all(refusals).await {
        let error = refusal.unwrap_err();
        assert!(!matches!(error, Error::Held { .. }), "{error}");
    }
    // Each ZooKeeper session is probed once a second. The last undos may still be on their way.
    let afterwards = service.requests_during(sleep(WINDOW)).await;
    assert!(afterwards <= 25, "{afterwards} requests followed the refusals");
}

/// The measure is how much of the crowd's work the server does while a renewal waits. Unlike the renewal's
/// duration, that does not depend on the machine.
async fn renewal_does_not_wait_behind_a_crowd(service: Service) {
    const CROWD: usize = 400;
    const ACQUISITIONS_PER_SECOND: usize = 60;
    let (locks, traffic) = (&service.client, service.proxies[0].traffic());
    let options = || waiting(4 * CONDITION_TIMEOUT);
    let holder = acquire(locks, "holder", options()).await;
    // A login to Postgres and its prepared statements have the bytes of many acquisitions. So all connections
    // are opened first, or their number would decide both the sample and the result.
    for round in 0..3 {
        let warm_up = (0..32).map(async |number| {
            locks.renew(&holder.fence, &holder.token).await.unwrap();
            acquire(locks, &format!("warm:{round}:{number}"), options()).await;
        });
        join_all(warm_up).await;
    }
    let mut samples = Vec::new();
    for number in 0..11 {
        let before = traffic.bytes();
        acquire(locks, &format!("sample:{number}"), options()).await;
        samples.push(traffic.bytes() - before);
    }
    samples.sort_unstable();
    let of_acquisition = samples[samples.len() / 2];
    for proxy in &service.proxies {
        proxy.traffic().limit(of_acquisition * ACQUISITIONS_PER_SECOND);
    }

    let is_over = Cell::new(false);
    let crowd = async {
        let fences: Vec<_> = (0..CROWD).map(|number| format!("tenant:{number}")).collect();
        join_all(fences.iter().map(|fence| acquire(locks, fence, options()))).await;
        is_over.set(true);
    };
    let renewals = async {
        let mut longest = 0;
        while !is_over.get() {
            let before = traffic.bytes();
            locks.renew(&holder.fence, &holder.token).await.unwrap();
            longest = longest.max((traffic.bytes() - before) / of_acquisition);
            sleep(Duration::from_millis(50)).await;
        }
        longest
    };
    let ((), longest) = tokio::join!(crowd, renewals);
    assert!(
        longest < CROWD / 4,
        "a renewal waited behind {longest} acquisitions"
    );
}

macro_rules! for_each_service {
    ($($(#[$attribute:meta])* $service:ident)*) => {$(
        $(#[$attribute])*
        mod $service {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn waiter_and_refused_client_send_few_requests() {
                super::waiter_and_refused_client_send_few_requests(super::$service().await).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn renewal_does_not_wait_behind_a_crowd() {
                super::renewal_does_not_wait_behind_a_crowd(super::$service().await).await;
            }
        }
    )*};
}

for_each_service! {
    postgres
    etcd
    zookeeper
    redis
    redlock
}

async fn postgres() -> Service {
    let backend = Backend::postgres().await;
    acquire(&backend.locks, "held", waiting(Duration::ZERO)).await;
    let port = backend.postgres.as_ref().unwrap().port();
    let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
    let url = |user| format!("postgres://{user}@{}/postgres", proxy.addr());
    Service {
        client: connect(&url("postgres"), None).await.unwrap(),
        refused: connect(&url("unknown"), None).await.unwrap(),
        proxies: vec![proxy],
        _servers: Box::new(backend),
    }
}

async fn etcd() -> Service {
    let server = testkit::Etcd::start().await;
    server.control(&["user", "add", "root:right"]);
    server.control(&["auth", "enable"]);
    with_logins("etcd", vec![server.endpoint()], server).await
}

async fn zookeeper() -> Service {
    let server = testkit::ZooKeeper::start().await;
    with_logins("zookeeper", vec![server.endpoint()], server).await
}

async fn redis() -> Service {
    let server = redis_with_login().await;
    with_logins("redis", vec![server.endpoint()], server).await
}

/// One of the servers has lost the holder's key.
async fn redlock() -> Service {
    let servers = join_all([(); 3].map(|()| redis_with_login())).await;
    let mut forgetful = servers[0].connect().await;
    let endpoints = servers.iter().map(testkit::Redis::endpoint).collect();
    let service = with_logins("redlock", endpoints, servers).await;
    testkit::eventually(CONDITION_TIMEOUT, async || {
        let mut delete = ::redis::cmd("del");
        delete
            .arg("fencegate/locks/held")
            .query_async(&mut forgetful)
            .await
            .unwrap()
    })
    .await;
    service
}

async fn redis_with_login() -> testkit::Redis {
    let server = testkit::Redis::start().await;
    let mut commands = ::redis::pipe();
    commands
        .cmd("acl")
        .arg(&["setuser", "root", "on", ">right", "~*", "&*", "+@all"]);
    // As a server of a Redlock that has run for long.
    commands.set("fencegate/locks//first-use", 0);
    commands.exec_async(&mut server.connect().await).await.unwrap();
    server
}

async fn with_logins(scheme: &str, endpoints: Vec<String>, servers: impl Any + Send + Sync) -> Service {
    let backend = Backend::sqlite().await;
    let proxies = join_all(endpoints.iter().map(Proxy::start)).await;
    let proxied: Vec<_> = proxies.iter().map(|proxy| proxy.addr().to_string()).collect();
    let client = async |password, addresses: &[String]| {
        let url = format!("{scheme}://root:{password}@{}", addresses.join(","));
        connect(&backend.url, Some(&url)).await.unwrap()
    };
    let holder = client("right", &endpoints).await;
    acquire(&holder, "held", waiting(Duration::ZERO)).await;
    Service {
        client: client("right", &proxied).await,
        refused: client("wrong", &proxied).await,
        proxies,
        _servers: Box::new((servers, holder, backend)),
    }
}
