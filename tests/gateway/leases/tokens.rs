//! Fencing tokens: only the current one writes, reads under a fence, and passes a check.

use reqwest::header::HeaderValue;
use serde_json::json;
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, HttpRequest, encode, number},
};

use crate::in_process_gateway::{GatewayBackend, sqlite_client};

on_every_store! {
    only_the_current_token_writes
}

const TOKEN_SECRET: &str = "9f86d081884c7d659a2feaa0c55ad015";

/// Returns one request of each kind that only the current token may send. They write to the record `k`.
pub fn fenced_requests(client: &HttpClient, fence: &str, token: &str) -> Vec<HttpRequest> {
    let operation = json!({"op": "put", "fence": fence, "key": "k", "value": "late"});
    vec![
        client.put(fence, "k", token, "late"),
        client
            .put(fence, "k", token, "late")
            .header("idempotency-key", uuid::Uuid::new_v4().to_string()),
        client.patch(fence, "k", token, "{}"),
        client.delete(fence, "k", token),
        client.read(fence, "k").token(token),
        client
            .get(&format!("/v1/fences/{}/records", encode(fence)))
            .token(token),
        client.check(fence, token),
        client.transact(json!({fence: token}), json!([operation])),
    ]
}

/// Checks that every fenced request is refused, because `current` is the fence's token.
pub async fn assert_stale(client: &HttpClient, fence: &str, token: &str, current: Option<&str>) {
    for request in fenced_requests(client, fence, token) {
        let response = request.await;
        let text = response.text();
        let problem = response.problem(412, "token-stale");
        assert_eq!(problem["fence"], fence);
        assert_eq!(problem["presented"], token.split('-').next().unwrap());
        assert_eq!(problem["current"], json!(current.map(number)), "{problem}");
        assert_eq!(problem["retryable"], false);
        for token in [token, current.unwrap_or_default()] {
            let secret = token.split_once('-').map(|(_, secret)| secret);
            assert!(!secret.is_some_and(|secret| text.contains(secret)), "{text}");
        }
    }
}

/// Waits until the lock of a fence has expired.
pub async fn until_free(client: &HttpClient, fence: &str) {
    let path = format!("/v1/fences/{fence}");
    eventually(CONDITION_TIMEOUT, async || {
        client.get(&path).await.json()["holder"].is_null()
    })
    .await;
}

async fn only_the_current_token_writes(backend: GatewayBackend) {
    let (client, other) = (backend.client().await, backend.client().await);
    paused_holder_is_refused_by_every_gateway(&client, &other, backend.ttl).await;
    expired_token_writes_until_the_next_lease(&client, backend.ttl).await;
    released_token_is_refused(&client).await;
    forged_token_is_refused_and_changes_nothing(&client).await;
}

async fn paused_holder_is_refused_by_every_gateway(client: &HttpClient, other: &HttpClient, ttl: &str) {
    let paused = client.acquire_for("paused", ttl).await;
    let written = client.put("paused", "k", &paused, "first").await.expect(201);
    let current = other.acquire("paused").await;
    for client in [client, other] {
        assert_stale(client, "paused", &paused, Some(&current)).await;
        client.renew("paused", &paused).await.problem(412, "lease-lost");
    }
    let table = r#"
        GET paused/records/k | token: $current -> 200 | etag: $tag | first
        PUT paused/records/k | token: $current | second -> 200
        POST paused/check | token: $current -> 200 | = {"fence": "paused", "current": "$number"}
    "#;
    let variables = [
        ("current", &*current),
        ("number", number(&current)),
        ("tag", &written.etag()),
    ];
    client.exchange(variables, table).await;
}

/// The right to write does not depend on a clock.
async fn expired_token_writes_until_the_next_lease(client: &HttpClient, ttl: &str) {
    let token = client.acquire_for("expired", ttl).await;
    until_free(client, "expired").await;
    client.put("expired", "k", &token, "v").await.expect(201);
    client.check("expired", &token).await.expect(200);
    let next = client.acquire("expired").await;
    let problem = client.renew("expired", &token).await.problem(412, "lease-lost");
    assert_eq!(problem["fence"], "expired");
    assert_stale(client, "expired", &token, Some(&next)).await;
}

async fn released_token_is_refused(client: &HttpClient) {
    let token = client.acquire("released").await;
    client.put("released", "k", &token, "v").await.expect(201);
    // A release that is repeated, or that names another fence, has no effect.
    for fence in ["never-acquired", "released", "released"] {
        client.release(fence, &token).await.expect(204);
    }
    assert_stale(client, "released", &token, Some(&token)).await;
    assert_eq!(client.text("released", "k").await.as_deref(), Some("v"));
}

async fn forged_token_is_refused_and_changes_nothing(client: &HttpClient) {
    let (token, other) = (client.acquire("a").await, client.acquire("b").await);
    let (own_number, own_secret) = token.split_once('-').unwrap();
    let high = i64::MAX;
    for forged in [
        format!("{high}-{TOKEN_SECRET}"),
        format!("{own_number}-{TOKEN_SECRET}"),
        other,
    ] {
        assert_stale(client, "a", &forged, Some(&token)).await;
        client.renew("a", &forged).await.problem(412, "lease-lost");
        client.release("a", &forged).await.expect(204);
        assert_stale(client, "new", &forged, None).await;
    }
    assert_stale(client, "a", &format!("{high}-{own_secret}"), Some(&token)).await;
    // Numbers without a secret belong to external locks, and there is none.
    for number in [own_number, &high.to_string()] {
        assert_stale(client, "a", number, None).await;
    }
    let table = r#"
        PUT a/lease | token: ($number|9223372036854775807) -> 400 token-malformed
        DELETE a/lease | token: ($number|9223372036854775807) -> 412 token-stale
        GET new -> 404
        GET a -> 200 | {"number": "$number"}
        PUT a/records/k | token: $a -> 201
        PUT a/lease | token: $a -> 200
    "#;
    client
        .exchange([("a", &*token), ("number", own_number)], table)
        .await;
}

#[tokio::test]
async fn missing_and_malformed_tokens_are_refused() {
    let client = sqlite_client().await;
    let token = client.acquire("a").await;
    let table = r#"
        (PUT|PATCH|DELETE) a/records/k
        (PUT|DELETE) a/lease
        POST a/check -> 428 token-required | {"fence": "a"}
        (PUT a/records/k|GET a/records/k|DELETE a/lease) | token: (|0|01|+1|1e3|0x10|1.0|null|9223372036854775808)
        (PUT a/records/k|GET a/records/k|DELETE a/lease) | token: (|0|01|+1|1e3|0x10|1.0|null|9223372036854775808)-$secret
        (PUT a/records/k|GET a/records/k|DELETE a/lease) | token: (1-9F86D081884C7D659A2FEAA0C55AD015|1-1-$secret|$long|$tab|１)
        -> 400 token-malformed
        GET a/records/k -> 404
        PUT a/records/k | token: $a -> 201
    "#;
    let (long, tab) = (token.clone() + &"1".repeat(10_000), token.replace('-', "\t-"));
    let variables = [
        ("a", &*token),
        ("secret", TOKEN_SECRET),
        ("long", &long),
        ("tab", &tab),
    ];
    client.exchange(variables, table).await;
    let not_utf_8 = HeaderValue::from_bytes(&[b"1-".as_slice(), &[0xff; 32]].concat()).unwrap();
    for (method, path) in [("PUT", "records/k"), ("GET", "records/k"), ("DELETE", "lease")] {
        let request = client.request(method, &format!("/v1/fences/a/{path}"));
        let response = request.header("fencing-token", not_utf_8.clone()).await;
        response.problem(400, "token-malformed");
    }
}

#[tokio::test]
async fn header_has_an_alias_and_never_two_values() {
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>", "number": "<n>"}
        PUT a/records/k | x-fencing-token: $a -> 201
        PUT a/records/k | fencing-token: $a | x-fencing-token: $a -> 200
        PUT a/records/k | fencing-token: $a | x-fencing-token: ($n-$secret|)
        PUT a/records/k | fencing-token: $n-$secret | x-fencing-token: $a
        PUT a/records/k | fencing-token: $a | fencing-token: $n-$secret -> 400 token-malformed
    "#;
    sqlite_client()
        .await
        .exchange([("secret", TOKEN_SECRET)], table)
        .await;
}
