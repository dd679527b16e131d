//! Waiters that leave the queue: their caller has gone, their wait is over, or another process removes them.

use fencegate::Error;
use futures::future::join_all;
use testkit::{LockCalls, Proxy};

use super::*;

/// Returns the keys of all fences, and the revision of the cluster.
async fn all_keys(client: &mut Client) -> (Vec<KeyValue>, i64) {
    let all = GetOptions::new().with_prefix();
    let mut answer = client.get("fencegate/locks/", Some(all)).await.unwrap();
    (answer.take_kvs(), answer.header().unwrap().revision())
}

/// Waits until this many keys have moved to a short lease. Nothing else changes a waiter's key.
async fn until_moved(client: &mut Client, number: usize) {
    eventually(CONDITION_TIMEOUT, async || {
        let (keys, _) = all_keys(client).await;
        keys.iter().filter(|key| key.version() > 1).count() == number
    })
    .await;
}

/// Returns how often a request names the fence's queue, or a key in it.
fn count_keys(bytes: &[u8]) -> usize {
    bytes.windows(8).filter(|part| part == b"locks/f/").count()
}

/// A write for each waiter would delay renewals. If the writes took turns, the keys would block free fences.
#[tokio::test]
async fn crowd_leaves_in_a_few_writes_and_one_round_trip() {
    const CROWD: usize = 300;
    let server = Etcd::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let (locks, mut client) = (connect(proxy.addr()).await, plain_client(&server).await);
    let acquire = async |number: usize, mut request: LockRequest| {
        request.fence = format!("f{number}").parse().unwrap();
        locks.acquire_lock(&request).await.unwrap();
    };
    join_all((0..CROWD).map(|number| acquire(number, once()))).await;
    let crowd = (0..CROWD).map(|number| {
        let mut request = waiting();
        // Only the longer TTL makes a key move.
        request.ttl = Duration::from_secs([30, 600][number % 2]);
        request.wait = 4 * CONDITION_TIMEOUT;
        acquire(number, request)
    });
    let arrival = async {
        // A waiter whose move seems lost revokes its lease, and queues again. So wait until nobody writes.
        loop {
            until_moved(&mut client, CROWD / 2).await;
            let (keys, arrived) = all_keys(&mut client).await;
            // The waiters get the responses to their moves during these two writes.
            let other = once();
            locks.acquire_lock(&other).await.unwrap();
            locks.release_lock(&other.fence, &other.owner).await.unwrap();
            let (_, revision) = all_keys(&mut client).await;
            if keys.len() == 2 * CROWD && revision == arrived + 2 {
                proxy.pause_replies();
                break revision;
            }
        }
    };
    let before = tokio::select! {
        revision = arrival => revision,
        _ = join_all(crowd) => unreachable!("all fences are held"),
    };

    // After ten seconds, writes without a response time out and make room for others.
    let have_left = async || all_keys(&mut client).await.0.len() == CROWD;
    eventually(Duration::from_secs(9), have_left).await;
    let writes = all_keys(&mut client).await.1 - before;
    assert!(writes < CROWD as i64 / 4, "the crowd left in {writes} writes");
}

#[tokio::test]
async fn waits_that_time_out_share_a_lease() {
    let server = Etcd::start().await;
    let (locks, mut client) = (connect(server.endpoint()).await, plain_client(&server).await);
    locks.acquire_lock(&once()).await.unwrap();
    for _ in 0..5 {
        let mut request = waiting();
        request.wait = Duration::from_millis(20);
        assert!(matches!(
            locks.acquire_lock(&request).await,
            Err(Error::Held { .. })
        ));
        assert_eq!(keys(&mut client).await.len(), 1);
    }
    // The holder's and the waiters'. On a slow machine, there is a short one, too.
    let leases = lease_count(&mut client).await;
    assert!((2..=3).contains(&leases), "{leases} leases");
}

/// The waiter is first, and leaves before it has seen that its key is back on the long lease.
#[tokio::test]
async fn waiter_that_leaves_while_its_key_moves_blocks_nobody() {
    let server = Etcd::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let (holder, waiter) = (connect(server.endpoint()).await, connect(proxy.addr()).await);
    let (held, request, mut client) = (once(), waiting(), plain_client(&server).await);
    holder.acquire_lock(&held).await.unwrap();
    let handover = async {
        until_moved(&mut client, 1).await;
        // No other request names the key that often.
        proxy.pause_at_request(|bytes| count_keys(bytes) == 4);
        holder.release_lock(&held.fence, &held.owner).await.unwrap();
        proxy.until_faults_fired().await;
    };
    let mut acquisition = waiter.acquire_lock(&request);
    tokio::select! {
        () = handover => {}
        _ = &mut acquisition => unreachable!("the move is held back"),
    }
    proxy.resume();
    eventually(CONDITION_TIMEOUT, async || {
        keys(&mut client).await[0].version() == 3
    })
    .await;
    drop(acquisition);
    until_keys(&mut client, 0).await;
}

/// The forced release reads the key on its short lease. Before it deletes the key, that lease serves another lock.
#[tokio::test]
async fn forced_release_of_a_key_that_moves_ends_no_other_lock() {
    let server = Etcd::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let (locks, operator) = (connect(server.endpoint()).await, connect(proxy.addr()).await);
    let (holder, mut client) = (connect(server.endpoint()).await, plain_client(&server).await);
    let (held, request, mut other) = (once(), waiting(), once());
    (other.fence, other.ttl) = ("other".parse().unwrap(), Duration::from_secs(30));
    holder.acquire_lock(&held).await.unwrap();
    let mut acquisition = locks.acquire_lock(&request);
    tokio::select! {
        () = until_moved(&mut client, 1) => {}
        _ = &mut acquisition => unreachable!("the fence is held"),
    }
    holder.release_lock(&held.fence, &held.owner).await.unwrap();
    let short_lease = keys(&mut client).await[0].lease();

    proxy.pause_at_request(|bytes| count_keys(bytes) > 1);
    let meanwhile = async {
        proxy.until_faults_fired().await;
        acquisition.await.unwrap();
        locks.acquire_lock(&other).await.unwrap();
        assert_eq!(all_keys(&mut client).await.0[1].lease(), short_lease);
        proxy.resume();
    };
    let (released, ()) = tokio::join!(operator.force_release(&held.fence, &held.database), meanwhile);
    released.unwrap();
    // A revocation would follow in the background.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(keys(&mut client).await.is_empty());
    locks.renew_lock(&other.fence, &other.owner).await.unwrap();
}
