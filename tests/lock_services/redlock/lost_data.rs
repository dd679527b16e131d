//! A server that lost its data does not help a second client to a majority.

use std::time::Duration;

use testkit::{LockCalls, eventually};

use super::{
    CONDITION_TIMEOUT, assert_held, assert_lost, assert_unavailable, durable, locks, request, waiting,
};

/// A TTL that servers outlast soon, so that they are not new any more.
const SHORT_TTL: Duration = Duration::from_secs(2);

#[tokio::test]
async fn vote_of_a_server_that_lost_its_data_does_not_count_for_one_ttl() {
    let mut servers = durable(3).await;
    let (one, other) = (locks(&servers), locks(&servers));
    let mut first = waiting("first");
    first.ttl = SHORT_TTL;
    one.acquire_lock(&first).await.unwrap();
    tokio::time::sleep(SHORT_TTL).await;

    // The third server has no part in the lock, and the second one forgets it.
    servers[2].kill9();
    let mut held = request("a");
    held.ttl = SHORT_TTL;
    one.acquire_lock(&held).await.unwrap();
    servers[2].restart().await;
    servers[1].delete_all_keys().await;
    let mut next = request("a");
    next.ttl = SHORT_TTL;
    assert_held(other.acquire_lock(&next).await);
    assert_lost(one.renew_lock(&held.fence, &held.owner).await);

    // With the first server down, the others cannot tell whether the lock is held.
    servers[0].kill9();
    let message = assert_unavailable(other.acquire_lock(&next).await);
    assert!(
        message.contains("restarted without its data does not count for 2s"),
        "{message}"
    );
    eventually(CONDITION_TIMEOUT, async || {
        other.acquire_lock(&next).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn lock_that_a_majority_forgot_is_lost() {
    let servers = durable(3).await;
    let locks = locks(&servers);
    let forgotten = request("a");
    locks.acquire_lock(&forgotten).await.unwrap();
    servers[1].delete_all_keys().await;
    locks
        .renew_lock(&forgotten.fence, &forgotten.owner)
        .await
        .unwrap();
    servers[2].delete_all_keys().await;
    assert_lost(locks.renew_lock(&forgotten.fence, &forgotten.owner).await);
}
