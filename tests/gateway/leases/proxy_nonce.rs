//! Acquisitions whose nonce is in the header `Fencegate-Nonce`, as a proxy sends it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fencegate_gateway::http::Config;
use serde_json::{Value, json};
use testkit::{Proxy, Session, eventually, eventually::CONDITION_TIMEOUT};

use crate::in_process_gateway::{GatewayBackend, InProcessGateway, sqlite_gateway};

const NONCE: &str = "9f86d081884c7d659a2feaa0c55ad015";
const OTHER_NONCE: &str = "60303ae22b998861bce3b28f33eec1be";

on_every_store! {
    header_is_the_nonce_of_a_body_that_has_none
}

async fn header_is_the_nonce_of_a_body_that_has_none(backend: GatewayBackend) {
    let table = r#"
        POST job/lease | fencegate-nonce: $nonce | {"once_for": 1, "ttl": "5m"} -> 201 | {"token": "<job>"}
        POST job/lease | fencegate-nonce: $nonce | {"once_for": 1, "ttl": "5m"} -> 201 | {"token": "$job"}
        POST job/lease | fencegate-nonce: $other | {"once_for": 1}
        -> 409 lock-held | {"skip_reason": "running"}

        # A client's retry is a new request for the proxy.
        POST a/lease | fencegate-nonce: $nonce | {"nonce": "$other", "ttl": "5m"} -> 201 | {"token": "<a>"}
        POST a/lease | fencegate-nonce: $other | {"nonce": "$nonce"} -> 409 lock-held
        POST a/lease | fencegate-nonce: unused | {"nonce": "$other"} -> 201 | {"token": "$a"}

        POST b/lease | fencegate-nonce: 7 -> 400 header-malformed
    "#;
    let variables = [("nonce", NONCE), ("other", OTHER_NONCE)];
    backend.client().await.exchange(variables, table).await;
}

/// Only a client that has its own nonce repeats a request whose wait has ended early.
#[tokio::test]
async fn wait_is_not_shortened() {
    let gateway = sqlite_gateway(|config| config.max_wait = Duration::from_secs(1)).await;
    let table = r#"POST a/lease | fencegate-nonce: $nonce | {"wait": "5m"} -> 400 body-malformed"#;
    gateway.client().exchange([("nonce", NONCE)], table).await;
}

on_stores! { client_that_disconnects_leaves_no_lease_and_no_reservation postgres etcd }

async fn client_that_disconnects_leaves_no_lease_and_no_reservation(mut backend: GatewayBackend) {
    let mut sql = Session::open(&backend.store).await;
    let (network, store) = backend.database_proxy().await;
    backend.store = store;
    let client = backend.client().await;
    network.pause_at_request(|bytes| contains(bytes, b"impatient"));
    let request = client.lease("job", json!({"once": "1h", "ttl": "5m", "label": "impatient"}));
    let request = tokio::spawn(request.header("fencegate-nonce", NONCE).into_future());
    network.until_faults_fired().await;

    request.abort();
    eventually(CONDITION_TIMEOUT, async || {
        let metrics = client.get("/metrics").await.text();
        metrics.contains(r#"status="gone""#)
    })
    .await;
    network.resume();
    sql.until("select number > 0 from fencegate.fences where name = 'job'")
        .await;
    let next = json!({"once": "1h", "wait": "30s"});
    client.lease("job", next).await.expect(201);
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Sends one of the proxy's attempts to a new gateway. The database grants the lease, but its responses are
/// lost. The gateway's undo then waits until the returned network resumes.
async fn fail_attempt(backend: &GatewayBackend, job: &Value) -> (InProcessGateway, Proxy) {
    let (network, store) = backend.database_proxy().await;
    let gateway = InProcessGateway::start(&store, backend.locks.as_deref(), Config::default()).await;
    network.cut_on_every_request(|bytes| contains(bytes, b"unlucky"));
    network.pause_at_request(|bytes| contains(bytes, b"cancel_delivery"));
    let client = gateway.client();
    let request = client.lease("job", job.clone());
    request.header("fencegate-nonce", NONCE).await.expect(503);
    network.until_faults_fired().await;
    (gateway, network)
}

fn once() -> Value {
    json!({"once": "1h", "ttl": "5m", "label": "unlucky"})
}

on_stores! { once_is_undone_after_two_failed_attempts postgres etcd }
on_stores! { once_for_is_undone_after_two_failed_attempts postgres etcd }
on_stores! { lease_that_the_retry_has_delivered_stays postgres etcd }
on_stores! { retry_after_the_undo_gets_a_lease postgres etcd }

async fn once_is_undone_after_two_failed_attempts(backend: GatewayBackend) {
    check_two_failed_attempts(backend, once()).await;
}

async fn once_for_is_undone_after_two_failed_attempts(backend: GatewayBackend) {
    check_two_failed_attempts(backend, json!({"once_for": 1, "ttl": "5m", "label": "unlucky"})).await;
}

async fn check_two_failed_attempts(backend: GatewayBackend, job: Value) {
    let client = backend.client().await;
    let attempts = [
        fail_attempt(&backend, &job).await,
        fail_attempt(&backend, &job).await,
    ];
    let next_request = || {
        client
            .lease("job", job.clone())
            .header("fencegate-nonce", OTHER_NONCE)
    };
    next_request().await.expect(409);
    attempts.iter().for_each(|(_, network)| network.resume());
    eventually(CONDITION_TIMEOUT, async || next_request().await.status == 201).await;
}

async fn lease_that_the_retry_has_delivered_stays(backend: GatewayBackend) {
    let client = backend.client().await;
    let (_gateway, network) = fail_attempt(&backend, &once()).await;
    let retry = client.lease("job", once()).header("fencegate-nonce", NONCE);
    let token = retry.await.expect(201).token();

    let checks = Arc::new(AtomicUsize::new(0));
    let (counter, nonce) = (checks.clone(), hex::decode(NONCE).unwrap());
    network.observe_requests(move |bytes| {
        counter.fetch_add(contains(bytes, &nonce).into(), Ordering::Relaxed);
    });
    network.resume();
    // The undo checks again only if it has released nothing.
    eventually(CONDITION_TIMEOUT, async || checks.load(Ordering::Relaxed) >= 2).await;
    client.renew("job", &token).await.expect(200);
    client.lease("job", once()).await.expect(409);
}

async fn retry_after_the_undo_gets_a_lease(backend: GatewayBackend) {
    let (mut sql, client) = (Session::open(&backend.store).await, backend.client().await);
    let (_gateway, network) = fail_attempt(&backend, &once()).await;
    network.resume();
    sql.until("select not held from fencegate.fences where name = 'job'")
        .await;
    let retry = client.lease("job", once()).header("fencegate-nonce", NONCE);
    let token = retry.await.expect(201).token();
    client.renew("job", &token).await.expect(200);
    client.lease("job", once()).await.expect(409);
}
