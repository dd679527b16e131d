//! Acquisitions whose nonce is in the header `Fencegate-Nonce`, as a proxy sends it.

use std::time::Duration;

use serde_json::json;

use crate::{
    in_process_gateway::{GatewayBackend, sqlite_gateway},
    support::{Session, eventually, eventually::CONDITION_TIMEOUT},
};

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
    network.pause_at_request(|bytes| bytes.windows(9).any(|text| text == b"impatient"));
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
