//! etcd leases: each serves one lock after the other, unless a key may still be put under it.

use fencegate::Error;
use testkit::{LockCalls, Proxy};

use super::*;

#[tokio::test]
async fn lease_that_etcd_made_longer_is_reused() {
    let server = Etcd::start().await;
    let (locks, mut client) = (connect(server.endpoint()).await, plain_client(&server).await);
    for _ in 0..50 {
        let mut request = once();
        request.ttl = Duration::from_secs(1);
        let lock = locks.acquire_lock(&request).await.unwrap();
        assert!(
            lock.term.ttl > request.ttl,
            "etcd has a minimum of two seconds here"
        );
        locks.release_lock(&request.fence, &request.owner).await.unwrap();
    }
    let leases = lease_count(&mut client).await;
    assert!(leases < 10, "{leases}");
}

#[tokio::test]
async fn ended_lease_is_replaced() {
    let server = Etcd::start().await;
    let (locks, mut client) = (connect(server.endpoint()).await, plain_client(&server).await);
    let request = once();
    locks.acquire_lock(&request).await.unwrap();
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
    let leases = client.leases().await.unwrap();
    for lease in leases.leases() {
        client.lease_revoke(lease.id()).await.unwrap();
    }
    let request = once();
    locks.acquire_lock(&request).await.unwrap();
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();
}

#[tokio::test]
async fn lease_of_a_request_without_answer_is_revoked() {
    let server = Etcd::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let (locks, other) = (connect(proxy.addr()).await, connect(server.endpoint()).await);
    let mut client = plain_client(&server).await;
    let puts = |chunk: &[u8]| chunk.windows(15).any(|window| window == b"fencegate_owner");
    let theirs = once();
    other.acquire_lock(&theirs).await.unwrap();

    let lost = proxy.cut_on_request(puts);
    let refused = locks.acquire_lock(&once()).await;
    lost.await.unwrap();
    assert!(matches!(refused, Err(Error::Held { .. })), "{refused:?}");
    // That of the holder, and one without a key.
    eventually(CONDITION_TIMEOUT, async || lease_count(&mut client).await == 2).await;

    other.release_lock(&theirs.fence, &theirs.owner).await.unwrap();
    let (lost, request) = (proxy.cut_on_request(puts), once());
    locks.acquire_lock(&request).await.unwrap();
    lost.await.unwrap();
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || lease_count(&mut client).await == 2).await;
    assert!(keys(&mut client).await.is_empty());
}

#[tokio::test]
async fn any_process_renews_and_releases_by_owner() {
    let server = Etcd::start().await;
    let (locks, other) = (connect(server.endpoint()).await, connect(server.endpoint()).await);
    let (request, stranger) = (once(), once());
    let lock = locks.acquire_lock(&request).await.unwrap();
    let term = other.renew_lock(&request.fence, &request.owner).await.unwrap();
    assert!(term.ttl == lock.term.ttl && term.deadline > lock.term.deadline);
    assert!(matches!(
        other.renew_lock(&request.fence, &stranger.owner).await,
        Err(Error::LeaseLost)
    ));
    other.release_lock(&request.fence, &stranger.owner).await.unwrap();
    locks.renew_lock(&request.fence, &request.owner).await.unwrap();

    other.release_lock(&request.fence, &request.owner).await.unwrap();
    assert!(matches!(
        locks.renew_lock(&request.fence, &request.owner).await,
        Err(Error::LeaseLost)
    ));
    // The same owner acquires again elsewhere: the first process then releases that lock.
    other.acquire_lock(&request).await.unwrap();
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
    locks.acquire_lock(&stranger).await.unwrap();
}

#[tokio::test]
async fn expired_lock_is_not_renewed() {
    let server = Etcd::start().await;
    let (locks, mut client) = (connect(server.endpoint()).await, plain_client(&server).await);
    let mut request = once();
    request.ttl = Duration::from_secs(2);
    let lock = locks.acquire_lock(&request).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || keys(&mut client).await.is_empty()).await;
    assert!(lock.term.deadline.has_passed());
    assert!(matches!(
        locks.renew_lock(&request.fence, &request.owner).await,
        Err(Error::LeaseLost)
    ));
}

#[tokio::test]
async fn force_release_frees_the_lock_for_the_next_waiter() {
    let server = Etcd::start().await;
    let (locks, other) = (connect(server.endpoint()).await, connect(server.endpoint()).await);
    let mut client = plain_client(&server).await;
    let request = once();
    locks.acquire_lock(&request).await.unwrap();
    let waiter = tokio::spawn(async move { other.acquire_lock(&waiting()).await });
    until_keys(&mut client, 2).await;
    connect(server.endpoint())
        .await
        .force_release(&fence(), &Default::default())
        .await
        .unwrap();
    waiter.await.unwrap().unwrap();
    assert!(matches!(
        locks.renew_lock(&request.fence, &request.owner).await,
        Err(Error::LeaseLost)
    ));
}

#[tokio::test]
async fn lock_can_be_released_when_the_disk_quota_is_used_up() {
    let server = Etcd::builder()
        .flag("--quota-backend-bytes=1048576")
        .start()
        .await;
    let (locks, mut client) = (connect(server.endpoint()).await, plain_client(&server).await);
    let request = once();
    locks.acquire_lock(&request).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        let refused = client.put("filling", vec![0; 100_000], None).await.err();
        refused.is_some_and(|error| error.to_string().contains("space exceeded"))
    })
    .await;
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
    assert!(keys(&mut client).await.is_empty());
    let refused = locks.acquire_lock(&once()).await.unwrap_err();
    assert!(refused.to_string().contains("space exceeded"), "{refused}");
}

#[tokio::test]
async fn renewal_reaches_etcd_before_any_response() {
    let server = Etcd::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let locks = connect(proxy.addr()).await;
    let request = once();
    locks.acquire_lock(&request).await.unwrap();
    let mut client = plain_client(&server).await;
    let lease = keys(&mut client).await[0].lease();
    let mut seconds_left = async || client.lease_time_to_live(lease, None).await.unwrap().ttl();
    let aged = seconds_left().await - 5;
    eventually(CONDITION_TIMEOUT, async || seconds_left().await <= aged).await;

    proxy.pause_replies();
    let renewal = tokio::spawn(async move { locks.renew_lock(&request.fence, &request.owner).await });
    eventually(CONDITION_TIMEOUT, async || seconds_left().await > aged).await;
    proxy.resume();
    renewal.await.unwrap().unwrap();
}

#[tokio::test]
async fn failed_lookup_of_a_ttl_is_not_taken_for_a_lock_without_expiry() {
    /// In a request, Protocol Buffers write this number as the bytes of [`LOOKUP`].
    const LEASE: i64 = 0x0fff_ffff;
    /// A gRPC message of five bytes, whose only field is that lease.
    const LOOKUP: &[u8] = b"\0\0\0\x05\x08\xff\xff\xff\x7f";

    let server = Etcd::start().await;
    let mut client = plain_client(&server).await;
    let request = once();
    let holder = connect(server.endpoint()).await;
    holder.acquire_lock(&request).await.unwrap();
    let key = keys(&mut client).await.remove(0);
    let with_id = etcd_client::LeaseGrantOptions::new().with_id(LEASE);
    client.lease_grant(600, Some(with_id)).await.unwrap();
    let with_lease = etcd_client::PutOptions::new().with_lease(LEASE);
    client
        .put(key.key(), key.value(), Some(with_lease))
        .await
        .unwrap();

    let proxy = Proxy::start(server.endpoint()).await;
    proxy.cut_on_every_request(|bytes| bytes.windows(LOOKUP.len()).any(|part| part == LOOKUP));
    let status = connect(proxy.addr()).await.lock_status(&fence()).await.unwrap();
    let holder = status.holder.unwrap();
    assert!(!holder.may_never_expire());
    assert_eq!(holder.expires_in, Some(request.ttl));
}
