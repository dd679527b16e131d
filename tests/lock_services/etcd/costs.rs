//! The gRPC calls that renewals cost etcd.

use fencegate::Error;
use futures::future::join_all;
use testkit::LockCalls;

use super::*;

/// Returns how many calls of a method etcd has begun.
async fn calls(server: &Etcd, method: &str) -> u64 {
    let name = format!("grpc_server_started_total{{grpc_method=\"{method}\"");
    let metrics = server.metrics().await;
    let line = metrics.lines().find(|line| line.starts_with(&name)).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

async fn acquire_many(locks: &LockHandle, count: usize) -> Vec<LockRequest> {
    let mut requests = Vec::new();
    for number in 0..count {
        let mut request = once();
        request.fence = format!("f{number}").parse().unwrap();
        locks.acquire_lock(&request).await.unwrap();
        requests.push(request);
    }
    requests
}

#[tokio::test]
async fn renewals_that_happen_together_share_a_stream() {
    let server = Etcd::start().await;
    let locks = connect(server.endpoint()).await;
    let requests = acquire_many(&locks, 20).await;
    let mut streams = Vec::new();
    for _ in 0..20 {
        let before = calls(&server, "LeaseKeepAlive").await;
        let renewals = requests
            .iter()
            .map(|request| locks.renew_lock(&request.fence, &request.owner));
        for renewal in join_all(renewals).await {
            renewal.unwrap();
        }
        streams.push(calls(&server, "LeaseKeepAlive").await - before);
    }
    // After a stall of the machine, the remaining renewals of a round get streams of their own.
    let unshared_rounds = streams.iter().filter(|&&count| count >= 5).count();
    assert!(unshared_rounds <= 3, "{streams:?}");
}

#[tokio::test]
async fn renewals_that_share_a_read_get_their_own_results_and_write_nothing() {
    let server = Etcd::start().await;
    let locks = connect(server.endpoint()).await;
    let requests = acquire_many(&locks, 100).await;
    // The keys go, and their leases stay. So only the read can tell that these locks are over.
    let mut client = plain_client(&server).await;
    for request in requests.iter().step_by(3) {
        let queue = format!("fencegate/locks/{}/", request.fence);
        let all = etcd_client::DeleteOptions::new().with_prefix();
        client.delete(queue, Some(all)).await.unwrap();
    }
    let reads = async || calls(&server, "Range").await + calls(&server, "Txn").await;
    let reads_before = reads().await;
    let log_before = client.status().await.unwrap().raft_index();

    let renewals = requests
        .iter()
        .map(|request| locks.renew_lock(&request.fence, &request.owner));
    for (index, renewal) in join_all(renewals).await.iter().enumerate() {
        match renewal {
            Err(Error::LeaseLost) => assert_eq!(index % 3, 0),
            renewal => assert!(renewal.is_ok() && index % 3 != 0, "{index}: {renewal:?}"),
        }
    }
    let sent = reads().await - reads_before;
    assert!(sent <= 50, "100 renewals sent {sent} reads");
    assert_eq!(client.status().await.unwrap().raft_index(), log_before);
}

/// Some versions reject even a transaction that only reads.
#[tokio::test]
async fn renewals_that_share_a_read_work_in_a_full_cluster() {
    let server = Etcd::builder()
        .flag("--quota-backend-bytes=1000000")
        .start()
        .await;
    let locks = connect(server.endpoint()).await;
    let requests = acquire_many(&locks, 10).await;
    let mut client = plain_client(&server).await;
    while client.put("filler", vec![0; 100_000], None).await.is_ok() {}
    let renewals = requests
        .iter()
        .map(|request| locks.renew_lock(&request.fence, &request.owner));
    for renewal in join_all(renewals).await {
        renewal.unwrap();
    }
}

/// etcd's gRPC proxy would go on renewing the lease of an open stream. A stream that is reset counts as a
/// failed request, which is what etcd's stock alert measures.
#[tokio::test]
async fn streams_of_renewals_and_health_checks_end_cleanly() {
    let server = Etcd::start().await;
    let locks = connect(server.endpoint()).await;
    for request in acquire_many(&locks, 3).await {
        locks.renew_lock(&request.fence, &request.owner).await.unwrap();
    }
    locks.check().await.unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        let metrics = server.metrics().await;
        let ended: u64 = metrics
            .lines()
            .filter(|line| line.starts_with("grpc_server_handled_total") && line.contains("LeaseKeepAlive"))
            .filter(|line| line.contains("grpc_code=\"OK\""))
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
            .sum();
        ended == calls(&server, "LeaseKeepAlive").await
    })
    .await;
}
