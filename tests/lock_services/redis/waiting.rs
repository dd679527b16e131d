//! Waiting for a lock: Redis has no queue.

use std::time::{Duration, Instant};

use testkit::{LockCalls, LockHandle, Proxy, Redis, eventually};

use super::{CONDITION_TIMEOUT, locks, request, waiting};

/// Polling alone takes 90 ms on average. On a busy machine, the median needs more measurements.
async fn assert_at_once(measure: impl AsyncFn() -> Duration) {
    let mut delays = Vec::new();
    while delays.len() < 5 || delays[delays.len() / 2] >= Duration::from_millis(30) {
        assert!(delays.len() < 35, "{delays:?}");
        delays.push(measure().await);
        delays.sort_unstable();
    }
}

#[tokio::test]
async fn expired_lock_is_acquired_at_once() {
    let server = Redis::start().await;
    let (one, other) = (locks(&server.url()), locks(&server.url()));
    assert_at_once(async || {
        let mut expiring = request("a");
        expiring.ttl = Duration::from_millis(700);
        let lock = one.acquire_lock(&expiring).await.unwrap();
        let next = waiting("a");
        other.acquire_lock(&next).await.unwrap();
        assert!(lock.term.deadline.has_passed());
        let delay = lock.term.deadline.elapsed();
        other.release_lock(&next.fence, &next.owner).await.unwrap();
        delay
    })
    .await;
}

#[tokio::test]
async fn lock_released_by_another_process_is_acquired_at_once() {
    let server = Redis::start().await;
    let (one, other) = (locks(&server.url()), locks(&server.url()));
    assert_at_once(async || {
        let (held, next) = (request("a"), waiting("a"));
        one.acquire_lock(&held).await.unwrap();
        let (acquired, released) = tokio::join!(
            async {
                other.acquire_lock(&next).await.unwrap();
                Instant::now()
            },
            async {
                // Until the pauses between two attempts are long.
                tokio::time::sleep(Duration::from_millis(700)).await;
                one.release_lock(&held.fence, &held.owner).await.unwrap();
                Instant::now()
            }
        );
        other.release_lock(&next.fence, &next.owner).await.unwrap();
        acquired.saturating_duration_since(released)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_dropped_at_random_leave_no_lock() {
    let server = Redis::start().await;
    let (one, other) = (locks(&server.url()), locks(&server.url()));
    let mut waiters = tokio::task::JoinSet::new();
    for i in 0..500u64 {
        let locks = if i % 2 == 0 { one.clone() } else { other.clone() };
        waiters.spawn(async move {
            let timeout = Duration::from_micros(i * 7919 % 500_000);
            let request = waiting("a");
            if let Ok(acquired) = tokio::time::timeout(timeout, locks.acquire_lock(&request)).await {
                acquired.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
                locks.renew_lock(&request.fence, &request.owner).await.unwrap();
                locks.release_lock(&request.fence, &request.owner).await.unwrap();
            }
        });
    }
    while let Some(waiter) = waiters.join_next().await {
        waiter.unwrap();
    }
    one.acquire_lock(&waiting("a")).await.unwrap();
}

/// As during a planned failover. The pause outlasts the search for a faster connection.
#[tokio::test]
async fn acquisition_waits_while_the_server_pauses_writes() {
    let server = Redis::start().await;
    let locks = locks(&server.url());
    locks.acquire_lock(&request("first")).await.unwrap();
    let mut pause = redis::cmd("client");
    pause.arg(&["pause", "3000", "write"]);
    pause.exec_async(&mut server.connect().await).await.unwrap();
    locks.acquire_lock(&waiting("a")).await.unwrap();
}

/// Waits for `a` in a runtime that ends when `event` has happened.
fn wait_in_own_runtime(locks: &LockHandle, event: impl AsyncFnOnce()) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let request = waiting("a");
    runtime.block_on(async {
        tokio::select! {
            biased;
            ended = locks.acquire_lock(&request) => panic!("{ended:?}"),
            () = event() => {}
        }
    });
}

/// A program may have several runtimes. The connection belongs to the runtime that opened it.
#[test]
fn runtime_that_ends_takes_no_connection_with_it() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Redis::start());
    let proxy = runtime.block_on(Proxy::start(server.endpoint()));
    let locks = locks(&format!("redis://{}", proxy.addr()));
    proxy.pause();
    wait_in_own_runtime(&locks, async || {});
    proxy.resume();
    runtime.block_on(eventually(CONDITION_TIMEOUT, async || {
        locks.acquire_lock(&waiting("a")).await.is_ok()
    }));
    wait_in_own_runtime(&locks, async || {
        tokio::time::sleep(Duration::from_millis(50)).await
    });
    runtime.block_on(async {
        locks
            .force_release(&"a".parse().unwrap(), &Default::default())
            .await
            .unwrap()
    });
}
