//! The queue of keys: the lowest create revision holds the lock, and each waiting process watches the key before its own.

use std::pin::pin;

use fencegate::Error;
use testkit::{LockCalls, Proxy, readiness_probe};
use tokio::{sync::mpsc::unbounded_channel, task::JoinSet};

use super::*;

const PROCESS_COUNT: usize = 200;
const RELEASE_COUNT: usize = 10;

/// Sum of a counter of the server.
async fn count(server: &Etcd, counter: &str, method: &str) -> u64 {
    let port = server.endpoint().rsplit(':').next().unwrap().parse().unwrap();
    let metrics = readiness_probe::get(port, "/metrics").await.unwrap();
    let lines = metrics
        .lines()
        .filter(|line| line.starts_with(counter) && line.contains(method));
    lines
        .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64)
        .sum()
}

async fn count_requests(server: &Etcd) -> u64 {
    count(server, "grpc_server_msg_received_total{", "").await
}

#[tokio::test]
async fn free_lock_takes_one_request_and_a_release_another() {
    let server = Etcd::start().await;
    let locks = connect(server.endpoint()).await;
    let warm_up = once();
    locks.acquire_lock(&warm_up).await.unwrap();
    locks.release_lock(&warm_up.fence, &warm_up.owner).await.unwrap();

    let before = count_requests(&server).await;
    let request = once();
    locks.acquire_lock(&request).await.unwrap();
    assert_eq!(count_requests(&server).await - before, 1);
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
    assert_eq!(count_requests(&server).await - before, 2);
}

/// A client that wanted the lock for an hour dies while it waits.
#[tokio::test]
async fn dead_waiter_soon_leaves_the_queue() {
    let server = Etcd::start().await;
    let locks = connect(server.endpoint()).await;
    let held = once();
    locks.acquire_lock(&held).await.unwrap();
    let (mut client, endpoint) = (plain_client(&server).await, server.endpoint());
    let mut request = waiting();
    request.ttl = Duration::from_secs(3600);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(async move { connect(endpoint).await.acquire_lock(&request).await.map(drop) });
    until_keys(&mut client, 2).await;
    // The waiter's key changes only when it moves to a short lease.
    eventually(CONDITION_TIMEOUT, async || {
        keys(&mut client).await.iter().any(|key| key.version() > 1)
    })
    .await;
    // No future is polled from here on, so nothing is undone.
    runtime.shutdown_background();
    locks.release_lock(&held.fence, &held.owner).await.unwrap();
    let next = tokio::time::timeout(Duration::from_secs(50), async {
        let mut next = waiting();
        next.wait = Duration::from_secs(60);
        locks.acquire_lock(&next).await
    });
    next.await.expect("the dead waiter's key is gone").unwrap();
    // Its key was attached to a short lease while it waited, and has its own one again.
    let lease = keys(&mut client).await[0].lease();
    let lease = client.lease_time_to_live(lease, None).await.unwrap();
    assert!(lease.ttl() > 60, "{lease:?}");
}

#[tokio::test]
async fn processes_get_the_lock_in_the_order_of_their_requests() {
    let server = Etcd::start().await;
    let (first, mut client) = (connect(server.endpoint()).await, plain_client(&server).await);
    let held = once();
    let mut last = first.acquire_lock(&held).await.unwrap().number;
    let (sender, mut acquired) = unbounded_channel();
    for number in 0..8 {
        let (locks, sender, request) = (connect(server.endpoint()).await, sender.clone(), waiting());
        tokio::spawn(async move {
            let lock = locks.acquire_lock(&request).await.unwrap();
            sender.send((number, lock.number)).unwrap();
            locks.release_lock(&request.fence, &request.owner).await.unwrap();
        });
        until_keys(&mut client, number + 2).await;
    }
    first.release_lock(&held.fence, &held.owner).await.unwrap();
    for expected in 0..8 {
        let (number, lock) = acquired.recv().await.unwrap();
        assert_eq!(number, expected);
        assert!(lock > last, "{lock:?} after {last:?}");
        last = lock;
    }
}

#[tokio::test]
async fn refused_request_names_the_holder_and_leaves_no_key() {
    let server = Etcd::start().await;
    let (locks, other) = (connect(server.endpoint()).await, connect(server.endpoint()).await);
    let mut client = plain_client(&server).await;
    let held = locks.acquire_lock(&once()).await.unwrap();
    let mut brief = once();
    brief.wait = Duration::from_millis(300);
    for request in [once(), brief] {
        let Err(Error::Held {
            holder: Some(holder), ..
        }) = other.acquire_lock(&request).await
        else {
            panic!("the lock is held")
        };
        assert_eq!(
            (holder.number, holder.label.as_str(), holder.is_external),
            (held.number, "worker-7", false)
        );
        assert!(
            holder
                .expires_in
                .is_some_and(|left| left <= held.term.ttl && !left.is_zero())
        );
        assert_eq!(keys(&mut client).await.len(), 1);
    }
}

/// A client whose connection broke repeats its request, while the first request is undone in the background. Here that
/// does not happen before the runtime of the first request runs again.
#[test]
fn repeated_request_keeps_the_lock_when_the_first_one_is_undone() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let paused_runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let server = runtime.block_on(Etcd::start());
    let mut client = runtime.block_on(plain_client(&server));
    let (locks, other) =
        runtime.block_on(async { (connect(server.endpoint()).await, connect(server.endpoint()).await) });
    let (held, request) = (once(), waiting());
    runtime.block_on(locks.acquire_lock(&held)).unwrap();
    let first_client = paused_runtime.block_on(connect(server.endpoint()));
    let number = paused_runtime.block_on(async {
        let mut first = pin!(first_client.acquire_lock(&request));
        tokio::select! {
            _ = &mut first => panic!("the lock is held"),
            () = until_keys(&mut client, 2) => {}
        }
        locks.release_lock(&held.fence, &held.owner).await.unwrap();
        keys(&mut client).await[0].create_revision()
    });

    let again = runtime.block_on(other.acquire_lock(&request)).unwrap();
    assert_eq!(again.number, Some(number));
    let leases = runtime.block_on(lease_count(&mut client));
    paused_runtime.block_on(eventually(CONDITION_TIMEOUT, async || {
        lease_count(&mut client).await < leases
    }));
    runtime
        .block_on(other.renew_lock(&request.fence, &request.owner))
        .unwrap();
}

#[tokio::test]
async fn waiter_whose_etcd_lease_ended_joins_the_queue_again() {
    let server = Etcd::start().await;
    let (locks, other) = (connect(server.endpoint()).await, connect(server.endpoint()).await);
    let mut client = plain_client(&server).await;
    let held = once();
    locks.acquire_lock(&held).await.unwrap();
    let mut request = waiting();
    // A waiter looks at its key when a third of the TTL has passed.
    request.ttl = Duration::from_secs(3);
    let waiter = tokio::spawn(async move { other.acquire_lock(&request).await });
    until_keys(&mut client, 2).await;
    let first = keys(&mut client).await.remove(1);
    client.lease_revoke(first.lease()).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        keys(&mut client)
            .await
            .get(1)
            .is_some_and(|key| key.key() != first.key())
    })
    .await;
    locks.release_lock(&held.fence, &held.owner).await.unwrap();
    assert!(waiter.await.unwrap().unwrap().number > Some(first.create_revision()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_wakes_one_of_many_processes() {
    let server = Etcd::start().await;
    let (first, mut client) = (connect(server.endpoint()).await, plain_client(&server).await);
    let held = once();
    first.acquire_lock(&held).await.unwrap();
    let (sender, mut acquired) = unbounded_channel();
    let mut waiters = JoinSet::new();
    for number in 0..PROCESS_COUNT {
        let (locks, sender, mut request) = (connect(server.endpoint()).await, sender.clone(), waiting());
        request.wait = CONDITION_TIMEOUT * 10;
        waiters.spawn(async move {
            locks.acquire_lock(&request).await.unwrap();
            sender.send((locks, request)).unwrap();
        });
        // A few at a time, since a busy machine does not answer all of them at once.
        if number % 20 == 19 {
            until_keys(&mut client, number + 2).await;
        }
    }
    until_idle(&server).await;

    let (requests, events) = (count_requests(&server).await, count_events(&server).await);
    first.release_lock(&held.fence, &held.owner).await.unwrap();
    for release in 1..=RELEASE_COUNT {
        let (locks, request) = acquired.recv().await.unwrap();
        if release < RELEASE_COUNT {
            locks.release_lock(&request.fence, &request.owner).await.unwrap();
        }
    }
    until_idle(&server).await;
    let requests = count_requests(&server).await - requests;
    let events = count_events(&server).await - events;
    // The deletion, and the end of the watch.
    assert!(
        events <= 2 * RELEASE_COUNT as u64,
        "{events} events of watches for {RELEASE_COUNT} releases"
    );
    assert!(
        // The others may renew their leases meanwhile.
        requests <= (8 * RELEASE_COUNT + 3 * PROCESS_COUNT) as u64,
        "{requests} requests for {RELEASE_COUNT} releases"
    );
}

async fn count_events(server: &Etcd) -> u64 {
    count(server, "grpc_server_msg_sent_total{", "grpc_method=\"Watch\"").await
}

/// Waits until the server gets no requests any more.
async fn until_idle(server: &Etcd) {
    let mut last = 0;
    eventually(CONDITION_TIMEOUT, async || {
        let before = std::mem::replace(&mut last, count_requests(server).await);
        tokio::time::sleep(Duration::from_millis(300)).await;
        before == last
    })
    .await;
}

/// The client has given up on the repeated request, and renews the lock that its first request has got.
#[tokio::test]
async fn delayed_repetition_neither_ends_nor_shortens_the_lock() {
    let server = Etcd::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let (locks, delayed) = (connect(server.endpoint()).await, connect(proxy.addr()).await);
    let mut request = once();
    request.ttl = Duration::from_secs(4);
    locks.acquire_lock(&request).await.unwrap();
    // Only the transaction that attaches the holder's key to a new lease names so many keys.
    proxy.pause_at_request(|data| String::from_utf8_lossy(data).matches("locks/f/").count() >= 4);
    let delay = futures::future::join(
        tokio::time::sleep(Duration::from_millis(1500)),
        proxy.until_faults_fired(),
    );
    tokio::select! {
        _ = delayed.acquire_lock(&request) => panic!("the repetition was not delayed"),
        _ = delay => {}
    }
    let term = locks.renew_lock(&request.fence, &request.owner).await.unwrap();
    proxy.resume();
    locks.acquire_lock(&waiting()).await.unwrap();
    assert!(term.deadline.has_passed(), "the lock has ended early");
}
