//! A restart of Postgres: the token writes again when its lease was renewed, and the gateway does that by itself.

use serde_json::json;
use testkit::{Session, eventually, eventually::CONDITION_TIMEOUT, gateway::number};

use crate::{in_process_gateway::GatewayBackend, leases::tokens::fenced_requests};

async fn assert_restarts_go_unnoticed(mut backend: GatewayBackend) {
    let client = backend.client().await;
    let token = client.acquire("a").await;
    for index in 0..fenced_requests(&client, "a", &token).len() {
        client.put("a", "k", &token, "{}").await;
        backend.postgres.as_mut().unwrap().restart().await;
        let request = fenced_requests(&client, "a", &token).swap_remove(index);
        let response = request.await;
        assert!(response.status < 300, "request {index}: {response:?}");
    }
    assert_eq!(client.number("a").await.as_deref(), Some(number(&token)));
    client.lease("a", json!({})).await.problem(409, "lock-held");
    client.release("a", &token).await.expect(204);
    client.lease("a", json!({})).await.expect(201);
}

#[tokio::test]
async fn writers_do_not_notice_a_restart() {
    assert_restarts_go_unnoticed(GatewayBackend::postgres().await).await;
}

#[tokio::test]
async fn writers_do_not_notice_a_restart_with_locks_in_etcd() {
    assert_restarts_go_unnoticed(GatewayBackend::etcd().await).await;
}

/// The program renews its lock, in a service that the gateway does not know.
#[tokio::test]
async fn token_of_another_lock_outlasts_a_restart() {
    let mut backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let postgres = backend.postgres.as_mut().unwrap();
    let take = "select fencegate.take('a', service => 'redis-py')";
    let token = Session::open(&postgres.url()).await.text(take).await;
    client.put("a", "k", &token, "v").await.expect(201);
    postgres.restart().await;
    client.put("a", "k", &token, "w").await.expect(200);
}

#[tokio::test]
async fn lease_that_expired_meanwhile_goes_on_until_another_client_acquires_the_fence() {
    let mut backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let token = client.acquire_for("a", backend.ttl).await;
    crate::leases::tokens::until_free(&client, "a").await;
    client.put("a", "k", &token, "v").await.expect(201);
    backend.postgres.as_mut().unwrap().restart().await;
    // No token writes without a renewal.
    eventually(CONDITION_TIMEOUT, async || {
        client.put("a", "k", &token, "w").await.status == 200
    })
    .await;
    crate::leases::tokens::until_free(&client, "a").await;
    client.acquire_for("a", backend.ttl).await;
    backend.postgres.as_mut().unwrap().restart().await;
    client
        .put("a", "k", &token, "late")
        .await
        .problem(412, "token-stale");
}
