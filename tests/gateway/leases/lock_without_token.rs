//! A lock in etcd that never gets a token, such as that of a waiter whose gateway has died.

use std::time::Duration;

use fencegate::internal::lock::LockRequest;
use testkit::LockCalls;

use crate::in_process_gateway::GatewayBackend;

#[tokio::test]
async fn request_with_the_same_label_is_told_what_was_seen() {
    let backend = GatewayBackend::etcd().await;
    let client = backend.client().await;
    let mut lock = LockRequest::new("f".parse().unwrap(), [7; 32].into(), Duration::from_secs(3600));
    lock.label = "worker".into();
    let etcd = testkit::open_lock_service(backend.locks.as_ref().unwrap()).unwrap();
    etcd.acquire_lock(&lock).await.unwrap();
    let requests = r#"
        POST f/lease | {"label": "worker", "nonce": "$nonce"}
            -> 503 store-busy | {"detail": "*held without a token*distinct labels*"} | ! transaction
        POST f/lease | {"label": "worker-2", "nonce": "$nonce"} -> 409 lock-held"#;
    client.exchange([("nonce", &"7".repeat(32))], requests).await;
}
