//! The server's clock ends locks, and nothing of them stays.

use std::time::Duration;

use fencegate::Error;
use redis::AsyncCommands;
use testkit::{LockCalls, Redis, eventually};

use super::{CONDITION_TIMEOUT, LOCK_KEY, is_free, locks, request};

#[tokio::test]
async fn nothing_stays_when_a_lock_is_over() {
    let server = Redis::start().await;
    let (locks, mut connection) = (locks(&server.url()), server.connect().await);
    let mut released = request("a");
    released.label = "worker-7: 100 %".into();
    locks.acquire_lock(&released).await.unwrap();
    let value: String = connection.get(LOCK_KEY).await.unwrap();
    assert!(
        value.starts_with(&format!("fencegate:{}:", released.owner)) && value.ends_with(":worker-7: 100 %"),
        "{value}"
    );
    let status = locks.lock_status(&released.fence).await.unwrap();
    assert_eq!(status.holder.unwrap().label, "worker-7: 100 %");
    locks
        .release_lock(&released.fence, &released.owner)
        .await
        .unwrap();

    let mut expired = request("a");
    expired.ttl = Duration::from_millis(100);
    locks.acquire_lock(&expired).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || is_free(&locks, "a").await).await;
    let renewal = locks.renew_lock(&expired.fence, &expired.owner).await;
    assert!(matches!(renewal, Err(Error::LeaseLost)), "{renewal:?}");
    assert_eq!(
        connection.keys::<_, Vec<String>>("*").await.unwrap(),
        Vec::<String>::new()
    );
}

#[tokio::test]
async fn lock_on_disk_outlives_a_crash_of_the_server() {
    let mut server = Redis::builder().durable().start().await;
    let locks = locks(&server.url());
    let request = request("a");
    locks.acquire_lock(&request).await.unwrap();
    server.kill9();
    server.restart().await;
    eventually(CONDITION_TIMEOUT, async || {
        locks.renew_lock(&request.fence, &request.owner).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn lock_that_the_server_forgot_is_lost() {
    let mut server = Redis::start().await;
    let locks = locks(&server.url());
    let forgotten = request("a");
    locks.acquire_lock(&forgotten).await.unwrap();
    server.restart().await;
    eventually(CONDITION_TIMEOUT, async || {
        matches!(
            locks.renew_lock(&forgotten.fence, &forgotten.owner).await,
            Err(Error::LeaseLost)
        )
    })
    .await;
    locks.acquire_lock(&request("a")).await.unwrap();
}
