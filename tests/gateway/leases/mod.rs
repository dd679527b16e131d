//! Leases: acquiring, renewing, releasing, and releases by force.

mod admission;
mod caller_token;
mod external_locks;
mod lock_without_token;
mod locks_without_expiry;
mod max_wait;
mod misplaced_tokens;
mod proxy_nonce;
mod release_bodies;
mod share;
mod slots;
pub mod tokens;
mod zookeeper_leases;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::{
    Proxy, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, assert_json, lease, number},
};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use self::tokens::{assert_stale, until_free};
use crate::{
    in_process_gateway::{GatewayBackend, SHORT_TIMEOUT, sqlite_client},
    operations::outages::until_metric,
};

on_every_store! {
    lease_belongs_to_its_token
    lease_whose_answer_was_lost_is_returned_again
    disconnected_waiter_leaves_the_queue
    force_release_ends_any_lease_and_keeps_waiters
    force_release_of_only_a_lease_spares_a_finished_job
    idle_fence_is_deleted
}

const REQUEST_NONCE: &str = "9f86d081884c7d659a2feaa0c55ad015";

/// It is returned with its token, refused to others, and the same for a repeated request, at every gateway.
async fn lease_belongs_to_its_token(backend: GatewayBackend) {
    let (client, other) = (backend.client().await, backend.client().await);
    client.acquire_for("short", backend.ttl).await;
    let table = r#"
        POST jobs:2026-11/lease | {"ttl": "1m 30s", "wait": "1s", "label": "worker-7"}
        -> 201 | token: <token> | cache-control: no-store | = {"fence": "jobs:2026-11", "token": "$token", "number": "<number>",
            "ttl": "1m 30s", "expires_in_ms": "60000..90000", "lock_service": "$service"}
        PUT jobs:2026-11/lease | token: $token -> 200 | token: $token | {"token": "$token", "ttl": "1m 30s"}
        GET jobs:2026-11 -> 200 | <fence> | {"number": "$number", "held": true, "lock_service_answers": true}
        | {"holder": {"number": "$number", "label": "worker-7", "external": false, "expires_in_ms": "60000..90000"}}
        GET other -> 404 fence-not-found

        POST a/lease | {"ttl": "5m", "label": "worker-7", "nonce": "9$nonce"} -> 201 | {"token": "<a>", "number": "<n>"}
        PUT a/records/k | token: $a -> 201
    "#;
    let variables = [
        ("service", backend.lock_service()),
        ("nonce", &REQUEST_NONCE[1..]),
    ];
    let seen = client.exchange(variables, table).await;
    let (token, a) = (&seen["token"], &seen["a"]);
    assert_eq!(number(token), seen["number"]);
    assert!(!seen["fence"].contains(token.split_once('-').unwrap().1));

    let holder = json!({"number": seen["n"], "label": "worker-7", "expires_in_ms": "200000..300000",
                        "external": false});
    let held = json!({"type": "*", "title": "*", "status": 409, "retryable": true, "request_id": "*",
                      "detail": "a is held by worker-7, whose lease expires in 4m*", "fence": "a",
                      "holder": holder});
    let length = |object: &Value| object.as_object().unwrap().len();
    for wait in [0.0, 0.3] {
        let options = json!({"wait": wait, "nonce": format!("8{}", &REQUEST_NONCE[1..])});
        let mut refused = None;
        // The holder is left out if the database takes 250 ms to name it.
        eventually(CONDITION_TIMEOUT, async || {
            let started = Instant::now();
            let response = refused.insert(client.lease("a", options.clone()).await.expect(409));
            assert!(started.elapsed().as_secs_f64() >= wait);
            response.json()["holder"].is_object()
        })
        .await;
        let refused = refused.unwrap();
        assert_eq!(refused.header("retry-after"), Some("10"));
        let problem = refused.problem(409, "lock-held");
        assert_json(&problem, &held);
        assert_eq!(length(&problem), length(&held), "{problem}");
        assert_eq!(length(&problem["holder"]), length(&holder), "{problem}");
    }
    let table = r#"
        POST a/lease | {"ttl": "5m", "nonce": "9$nonce"} -> 201 | {"token": "$a"}
        POST a/lease | ({"nonce": "8$nonce"}|{})         -> 409 lock-held
        PUT a/lease     | token: $a                      -> 200
        PUT a/records/k | token: $a                      -> 200
    "#;
    for client in [&client, &other] {
        client
            .exchange([("a", a), ("nonce", &REQUEST_NONCE[1..])], table)
            .await;
    }
    other.release("a", a).await.expect(204);
    client.renew("a", a).await.problem(412, "lease-lost");
    let options = json!({"ttl": "5m", "nonce": REQUEST_NONCE});
    let next = client.lease("a", options).await.expect(201).token();
    assert_stale(&other, "a", a, Some(&next)).await;

    // Where the lock is in another service, the database does not learn that a lease expired.
    eventually(CONDITION_TIMEOUT, async || {
        let list = client.get("/v1/fences").await.expect(200).json();
        let fences = list["fences"].as_array().unwrap().iter();
        let held = fences.map(|fence| fence["held"].as_bool().unwrap());
        held.eq([true, true, false])
    })
    .await;
}

async fn lease_whose_answer_was_lost_is_returned_again(backend: GatewayBackend) {
    let gateway = backend.gateway().await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", gateway.port)).await;
    let (client, through_proxy) = (gateway.client(), HttpClient::new(proxy.addr().port()));
    let acquire_and_lose_answer = async |fence: &str, options: Value| {
        let lost = proxy.cut_on_request(|bytes| bytes.starts_with(b"POST"));
        let response = through_proxy.lease(fence, options).try_send().await;
        assert!(response.is_err());
        lost.await.expect("an answer was lost");
        client.number(fence).await.unwrap()
    };
    let options = json!({"ttl": "5m", "nonce": REQUEST_NONCE});
    let granted = acquire_and_lose_answer("a", options.clone()).await;
    let token = client.lease("a", options).await.expect(201).token();
    assert_eq!(number(&token), granted);
    client.put("a", "k", &token, "v").await.expect(201);
    // Without a nonce the lease ends with its TTL.
    let granted = acquire_and_lose_answer("b", json!({"ttl": backend.ttl})).await;
    assert_ne!(number(&client.acquire("b").await), granted);
}

/// Sends a lease request that waits.
async fn wait_for(client: &HttpClient, fence: &str) -> TcpStream {
    let body = json!({"ttl": "5m", "wait": "1m"}).to_string();
    let length = body.len();
    let mut stream = client.connect().await;
    let head = format!("POST {} HTTP/1.1\r\nHost: localhost", lease(fence));
    let request = format!("{head}\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn disconnected_waiter_leaves_the_queue(backend: GatewayBackend) {
    let gateway = backend.gateway_with(|config| config.max_waiting = 2).await;
    let client = gateway.client();
    let token = client.acquire("a").await;
    let waiters = [wait_for(&client, "a").await, wait_for(&client, "a").await];
    // A further request would take the place of a waiter that has not arrived yet.
    until_metric(&client, "lease_requests_waiting 2").await;
    let status = async || client.lease("a", json!({"wait": "1ms"})).await.status;
    assert_eq!(status().await, 503);
    let refused = client.lease("b", json!({"wait": "1ms"})).await;
    assert_eq!(refused.problem(503, "too-many-waiting")["fence"], "b");
    // Requests that do not wait are not limited.
    client.lease("b", json!({})).await.expect(201);
    client.lease("a", json!({})).await.problem(409, "lock-held");

    drop(waiters);
    until_metric(&client, "lease_requests_waiting 0").await;
    assert_eq!(status().await, 409);
    client.release("a", &token).await.expect(204);
    client.acquire("a").await;
}

async fn force_release_ends_any_lease_and_keeps_waiters(backend: GatewayBackend) {
    let gateway = backend.gateway_with(|config| config.allow_force_release = true);
    let client = gateway.await.client();
    client.force_release("a").await.expect(204);
    assert_eq!(client.number("a").await, None);

    let token = client.acquire("a").await;
    client.force_release("a").await.expect(204);
    assert_stale(&client, "a", &token, Some(&token)).await;
    client.renew("a", &token).await.problem(412, "lease-lost");
    let next = client.acquire_for("a", backend.ttl).await;
    client.release("a", &token).await.expect(204);
    client.put("a", "k", &next, "v").await.expect(201);
    // Also a token whose lock has expired, and which would write until the next lease.
    until_free(&client, "a").await;
    client.put("a", "k", &next, "w").await.expect(200);
    client.force_release("a").await.expect(204);
    assert_stale(&client, "a", &next, Some(&next)).await;

    client.acquire("b").await;
    let mut waiter = Box::pin(client.acquire("b"));
    let waiting = tokio::time::timeout(SHORT_TIMEOUT, &mut waiter).await;
    assert!(waiting.is_err());
    client.force_release("b").await.expect(204);
    let mut token = waiter.await;
    if client.check("b", &token).await.status == 412 {
        // With another lock service, the release may also end the lease of a waiter that got the lock very quickly.
        client.renew("b", &token).await.problem(412, "lease-lost");
        token = client.lease("b", json!({})).await.expect(201).token();
    }
    client.put("b", "k", &token, "v").await.expect(201);
}

async fn force_release_of_only_a_lease_spares_a_finished_job(backend: GatewayBackend) {
    let gateway = backend.gateway_with(|config| config.allow_force_release = true);
    let client = gateway.await.client();
    let job = || client.lease("a", json!({"once": "1h", "ttl": "5m"}));
    let force = || client.request("DELETE", "/v1/fences/a/lease?force=true&lease_only=true");
    job().await.expect(201);
    assert_eq!(force().await.expect(204).header("nothing-released"), None);

    let token = job().await.expect(201).token();
    client.release("a", &token).await.expect(204);
    assert_eq!(force().await.expect(204).header("nothing-released"), Some("true"));
    job().await.problem(409, "lock-held");
}

#[tokio::test]
async fn force_release_needs_permission() {
    let table = r#"
        POST a/lease                 -> 201 | {"token": "<a>"}
        DELETE a/lease?force=true    -> 403 not-allowed | {"detail": "*--allow-force-release*"}
        DELETE a/lease?force=false   -> 428 token-required
        DELETE a/lease?force=perhaps -> 400 query-malformed
        PUT a/lease | token: $a      -> 200
    "#;
    sqlite_client().await.exchange([], table).await;
}

/// Go sends `null` for a nil pointer.
#[tokio::test]
async fn options_may_be_left_out() {
    let client = sqlite_client().await;
    let nulls = r#"{"ttl":null,"wait":null,"label":null,"nonce":null}"#;
    for (body, ttl) in [
        ("", "30s"),
        ("null", "30s"),
        (" {} ", "30s"),
        (nulls, "30s"),
        (r#"{"ttl":90}"#, "1m 30s"),
        (r#"{"ttl":1.5}"#, "1s 500ms"),
    ] {
        let table = r#"
            POST a/lease | $body -> 201 | {"token": "<a>", "ttl": "$ttl"}
            PUT a/lease | token: $a | (|null|{}) -> 200 | {"ttl": "$ttl"}
            PUT a/lease | token: $a | {"ttl":"1h"} -> 400 body-malformed
            DELETE a/lease | token: $a -> 204
        "#;
        client.exchange([("body", body), ("ttl", ttl)], table).await;
    }
}

#[tokio::test]
async fn malformed_options_are_refused() {
    let table = r#"
        POST a/lease | {"ttl":"10s"(,"colour":"red"}|,"ttl":"20s"}|} more|)
        POST a/lease | (["10s","1s",null,null]|"10s"|ttl=10s|$nul|$deep)
        POST a/lease | {"ttl": ("10"|"-1s"|"0s"|0|-1|1e300|"25h"|"9999999999999999999s"|true)}
        POST a/lease | {"wait": ("2h"|"soon"|-1)}
        POST a/lease | {"nonce": ("short"|"9F86D081884C7D659A2FEAA0C55AD015"|7)}
        POST a/lease | {"label": ("a\nb"|"$x201"|7)} -> 400 body-malformed
        POST a/lease | {"label": "$x20000"}          -> 413 body-too-large
        GET a                                        -> 404
    "#;
    let variables = [("nul", "\0"), ("deep", &*"[".repeat(10_000))];
    sqlite_client().await.exchange(variables, table).await;
}

async fn idle_fence_is_deleted(backend: GatewayBackend) {
    let client = backend.client().await;
    let (released, _held) = (client.acquire("released").await, client.acquire("held").await);
    client.release("released", &released).await.expect(204);
    // It deletes idle fences when it starts, and then every hour.
    let _gateway = backend
        .gateway_with(|config| config.fence_keep = Duration::ZERO)
        .await;
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/v1/fences/released").await.status == 404
    })
    .await;
    client.get("/v1/fences/held").await.expect(200);
    assert_stale(&client, "released", &released, None).await;
}
