//! A minority of the servers is down, slow or silent.

use std::time::{Duration, Instant};

use redis::AsyncCommands;
use testkit::{LockCalls, eventually};

use super::{
    CONDITION_TIMEOUT, acquire_and_release, assert_held, assert_lost, assert_unavailable, durable, has_lock,
    locks, proxied, proxies, request, waiting,
};

#[tokio::test]
async fn two_of_five_servers_may_be_down() {
    let mut servers = durable(5).await;
    for down in [[0, 1], [2, 3], [4, 0]] {
        down.iter().for_each(|index| servers[*index].kill9());
        let (one, other) = (locks(&servers), locks(&servers));
        let held = request("a");
        one.acquire_lock(&held).await.unwrap();
        assert_held(other.acquire_lock(&request("a")).await);
        other.renew_lock(&held.fence, &held.owner).await.unwrap();
        other.release_lock(&held.fence, &held.owner).await.unwrap();
        assert_lost(one.renew_lock(&held.fence, &held.owner).await);
        for index in down {
            servers[index].restart().await;
        }
    }
}

#[tokio::test]
async fn lock_outlives_each_server_in_turn() {
    let mut servers = durable(3).await;
    let locks = locks(&servers);
    let mut held = request("a");
    held.label = "worker-7".into();
    locks.acquire_lock(&held).await.unwrap();
    for server in &mut servers {
        server.kill9();
        locks.renew_lock(&held.fence, &held.owner).await.unwrap();
        assert_held(locks.acquire_lock(&request("a")).await);
        let holder = locks.lock_status(&held.fence).await.unwrap().holder.unwrap();
        assert_eq!((holder.label.as_str(), holder.is_external), ("worker-7", false));
        server.restart().await;
    }
}

#[tokio::test]
async fn minority_grants_nothing_and_keeps_nothing() {
    let mut servers = durable(3).await;
    let locks = locks(&servers);
    let held = request("held");
    locks.acquire_lock(&held).await.unwrap();
    for up in 0..3 {
        for down in (0..3).filter(|down| *down != up) {
            servers[down].kill9();
        }
        assert_unavailable(locks.acquire_lock(&request("a")).await);
        assert_unavailable(locks.renew_lock(&held.fence, &held.owner).await);
        assert_unavailable(locks.lock_status(&held.fence).await);
        eventually(CONDITION_TIMEOUT, async || !has_lock(&servers[up], "a").await).await;
        for down in (0..3).filter(|down| *down != up) {
            servers[down].restart().await;
        }
    }
    locks.renew_lock(&held.fence, &held.owner).await.unwrap();
    locks.acquire_lock(&request("a")).await.unwrap();
}

#[tokio::test]
async fn slow_or_silent_server_delays_no_client() {
    let servers = durable(3).await;
    let proxies = proxies(&servers).await;
    let known_ttl = Duration::from_millis(100);
    acquire_and_release(&proxied(&proxies)).await;
    tokio::time::sleep(known_ttl).await;
    for proxy in &proxies {
        for is_silent in [false, true] {
            // Open connections still have to deliver the data of the time before.
            let locks = proxied(&proxies);
            acquire_and_release(&locks).await;
            match is_silent {
                true => proxy.pause(),
                false => proxy.delay(Duration::from_secs(2)),
            }
            let started = Instant::now();
            for _ in 0..10 {
                // Requests of the time before can still arrive, so each has its own fence.
                let mut request = request(&uuid::Uuid::new_v4().to_string());
                request.ttl = known_ttl;
                locks.acquire_lock(&request).await.unwrap();
                locks.release_lock(&request.fence, &request.owner).await.unwrap();
            }
            // Ten calls that waited for that server would take ten seconds.
            assert!(
                started.elapsed() < Duration::from_secs(5),
                "{:?}",
                started.elapsed()
            );
            proxy.delay(Duration::ZERO);
            proxy.resume();
        }
    }
    for server in &servers {
        eventually(CONDITION_TIMEOUT, async || !has_lock(server, "a").await).await;
    }
}

#[tokio::test]
async fn dropped_acquisition_leaves_no_lock() {
    let servers = durable(3).await;
    let proxies = proxies(&servers).await;
    let locks = proxied(&proxies);
    acquire_and_release(&locks).await;
    for timeout in (0..40).map(|step| Duration::from_micros(step * 100)) {
        let request = waiting("a");
        if let Ok(acquired) = tokio::time::timeout(timeout, locks.acquire_lock(&request)).await {
            acquired.unwrap();
            locks.release_lock(&request.fence, &request.owner).await.unwrap();
        }
    }
    for proxy in &proxies {
        proxy.pause_replies();
    }
    let unanswered = request("a");
    let acquisition = tokio::time::timeout(Duration::from_millis(50), locks.acquire_lock(&unanswered));
    assert!(acquisition.await.is_err());
    for server in &servers {
        eventually(CONDITION_TIMEOUT, async || !has_lock(server, "a").await).await;
    }
}

#[tokio::test]
async fn acquisition_whose_answers_were_lost_is_repeated() {
    let servers = durable(3).await;
    let proxies = proxies(&servers).await;
    let locks = proxied(&proxies);
    acquire_and_release(&locks).await;
    let is_about_a = |data: &[u8]| String::from_utf8_lossy(data).contains("fencegate/locks/a");
    let answers_lost: Vec<_> = proxies
        .iter()
        .map(|proxy| proxy.cut_on_request(is_about_a))
        .collect();
    let request = request("a");
    locks.acquire_lock(&request).await.unwrap();
    futures::future::join_all(answers_lost).await;
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contenders_take_turns() {
    let servers = durable(3).await;
    let holders = std::sync::Arc::new(std::sync::atomic::AtomicU32::new(0));
    let contenders = (0..6).map(|_| {
        let (locks, holders) = (locks(&servers), holders.clone());
        tokio::spawn(async move {
            for _ in 0..10 {
                let request = waiting("a");
                locks.acquire_lock(&request).await.unwrap();
                assert_eq!(
                    holders.fetch_add(1, std::sync::atomic::Ordering::SeqCst),
                    0,
                    "two clients hold the lock"
                );
                tokio::task::yield_now().await;
                holders.fetch_sub(1, std::sync::atomic::Ordering::SeqCst);
                locks.release_lock(&request.fence, &request.owner).await.unwrap();
            }
        })
    });
    for contender in contenders.collect::<Vec<_>>() {
        contender.await.unwrap();
    }
}

/// With one server down, two clients can each get one vote. Neither is a holder.
#[tokio::test]
async fn vote_that_another_client_gives_back_is_no_holder() {
    let mut servers = durable(3).await;
    let locks = locks(&servers);
    acquire_and_release(&locks).await;
    servers[2].kill9();
    let mut first = servers[0].connect().await;
    let () = first.pset_ex("fencegate/locks/split", "other", 50).await.unwrap();
    locks.acquire_lock(&request("split")).await.unwrap();
}

#[tokio::test]
async fn lock_on_the_last_server_is_no_holder() {
    let mut servers = durable(3).await;
    let mut first = servers[0].connect().await;
    let () = first.set("fencegate/locks/a", "left behind").await.unwrap();
    servers[1].kill9();
    servers[2].kill9();
    assert_unavailable(locks(&servers).acquire_lock(&request("a")).await);
}
