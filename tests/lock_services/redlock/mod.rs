//! Redlock: any minority of its servers may be down, slow, or without its data.

mod lost_data;
mod minority_failures;

use std::time::Duration;

use fencegate::{
    Error,
    internal::{lock::LockRequest, types::token::LockOwner},
};
use futures::future::join_all;
use redis::AsyncCommands;
use testkit::{LockCalls, LockHandle, Proxy, Redis, eventually::CONDITION_TIMEOUT};

/// A TTL that outlasts every test: a lock that is left behind stays.
const LONG_TTL: Duration = Duration::from_secs(3600);

/// Servers that keep their data.
async fn durable(count: usize) -> Vec<Redis> {
    join_all((0..count).map(|_| Redis::builder().durable().start())).await
}

fn locks(servers: &[Redis]) -> LockHandle {
    connect(servers.iter().map(Redis::endpoint))
}

/// Reaches each server through a proxy.
fn proxied(proxies: &[Proxy]) -> LockHandle {
    connect(proxies.iter().map(|proxy| proxy.addr().to_string()))
}

fn connect(addresses: impl Iterator<Item = String>) -> LockHandle {
    let addresses: Vec<_> = addresses.collect();
    testkit::open_lock_service(&format!("redlock://{}", addresses.join(","))).unwrap()
}

async fn proxies(servers: &[Redis]) -> Vec<Proxy> {
    join_all(servers.iter().map(|server| Proxy::start(server.endpoint()))).await
}

/// A request of a new owner that tries once.
fn request(fence: &str) -> LockRequest {
    let mut owner = [0; 32];
    getrandom::fill(&mut owner).unwrap();
    LockRequest::new(fence.parse().unwrap(), LockOwner::from(owner), LONG_TTL)
}

/// A request of a new owner that waits for up to a minute.
fn waiting(fence: &str) -> LockRequest {
    let mut request = request(fence);
    request.wait = Duration::from_secs(60);
    request
}

async fn acquire_and_release(locks: &LockHandle) {
    let request = waiting("a");
    locks.acquire_lock(&request).await.unwrap();
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
}

/// Whether a server has the lock of a fence.
async fn has_lock(server: &Redis, fence: &str) -> bool {
    let key = format!("fencegate/locks/{fence}");
    server.connect().await.exists(key).await.unwrap()
}

#[track_caller]
fn assert_held<T: std::fmt::Debug>(answer: Result<T, Error>) {
    assert!(matches!(answer, Err(Error::Held { .. })), "{answer:?}");
}

#[track_caller]
fn assert_lost<T: std::fmt::Debug>(answer: Result<T, Error>) {
    assert!(matches!(answer, Err(Error::LeaseLost)), "{answer:?}");
}

#[track_caller]
fn assert_unavailable<T: std::fmt::Debug>(answer: Result<T, Error>) -> String {
    match answer {
        Err(error @ Error::LockServiceUnavailable { .. }) => error.to_string(),
        other => panic!("expected the service to be unavailable, not {other:?}"),
    }
}
