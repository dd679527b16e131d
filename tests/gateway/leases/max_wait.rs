//! A gateway whose `max_wait` is shorter than the wait of its clients.

use std::time::Duration;

use fencegate::client::Client;
use serde_json::json;
use testkit::{eventually, eventually::CONDITION_TIMEOUT};

use crate::in_process_gateway::sqlite_gateway;

const NONCE: &str = "9f86d081884c7d659a2feaa0c55ad015";

#[tokio::test]
async fn wait_is_shortened_only_for_a_client_that_repeats_its_request() {
    let gateway = sqlite_gateway(|config| config.max_wait = Duration::from_secs(1)).await;
    gateway
        .client()
        .lease("held", json!({"ttl": "10m"}))
        .await
        .expect(201);
    let table = r#"
        POST free/lease | {"wait": "5m", "nonce": "$nonce"} -> 201
        POST held/lease | {"wait": "5m", "nonce": "$nonce"}
        -> 409 lock-held | retry-after: 1 | {"detail": "*--max-wait has ended this wait early*"}
        POST held/lease | {"wait": "1s", "nonce": "$nonce"} -> 409 lock-held | ! max-wait
        POST other/lease | {"wait": "2s"}
        POST other/lease | {"wait": "301s", "nonce": "$nonce"}
        -> 400 body-malformed | {"detail": "wait must be at most 1s"}
    "#;
    gateway.client().exchange([("nonce", NONCE)], table).await;

    let gateway = sqlite_gateway(|config| config.max_wait = Duration::ZERO).await;
    let table = r#"POST free/lease | {"wait": "5m", "nonce": "$nonce"} -> 400 body-malformed"#;
    gateway.client().exchange([("nonce", NONCE)], table).await;
}

#[tokio::test]
async fn client_waits_for_longer_than_the_limit() {
    let gateway = sqlite_gateway(|config| config.max_wait = Duration::from_secs(1)).await;
    let http = gateway.client();
    let held = http.lease("a", json!({"ttl": "10m"})).await.token();
    let client = Client::new(&format!("http://127.0.0.1:{}", gateway.port)).unwrap();
    let release = async {
        eventually(CONDITION_TIMEOUT, async || {
            let metrics = http.get("/metrics").await.text();
            metrics
                .lines()
                .any(|line| line.contains("lock-held") && !line.ends_with(" 0"))
        })
        .await;
        http.release("a", &held).await.expect(204);
    };
    let (lease, ()) = tokio::join!(client.acquire("a", CONDITION_TIMEOUT), release);
    let lease = lease.unwrap();
    http.put("a", "k", &lease.token().expose(), "v").await.expect(201);
}
