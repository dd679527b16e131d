//! `GET /v1/rejections`: refused writes.

use std::time::Instant;

use fencegate::{
    RefusalReason,
    internal::fence::rejections::{Rejection, RejectionSource},
};
use futures::future::join_all;
use serde_json::{Value, json};
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpClient, Program, assert_json, number},
};

use crate::{
    in_process_gateway::{GatewayBackend, sqlite_client},
    leases::tokens::fenced_requests,
    records::transactions::until_accepted,
};

on_every_store! {
    refused_tokens_are_listed_without_their_secrets
    only_a_token_whose_lease_can_have_ended_is_late
    checks_and_reads_are_not_listed
    keys_are_shown_only_to_readers_of_their_fence
    many_refusals_are_stored_as_few
    pages_are_complete_while_rejections_are_stored
}

/// Returns a page, and the `after` of the next one.
async fn page(client: &HttpClient, query: &str) -> (Vec<Value>, Option<String>) {
    let response = client.get(&format!("/v1/rejections?{query}")).await.expect(200);
    assert_eq!(response.header("cache-control"), Some("no-store"));
    let page = response.json();
    let next = page["next"].as_str().map(str::to_owned);
    (page["rejections"].as_array().unwrap().clone(), next)
}

/// Waits until this number of refusals is stored.
async fn stored(client: &HttpClient, refusals: usize) -> Vec<Value> {
    let mut rejections = Vec::new();
    eventually(CONDITION_TIMEOUT, async || {
        (rejections, _) = page(client, "limit=1000").await;
        let counts = rejections
            .iter()
            .map(|rejection| rejection["count"].as_u64().unwrap());
        counts.sum::<u64>() == refusals as u64
    })
    .await;
    rejections
}

async fn refused_tokens_are_listed_without_their_secrets(backend: GatewayBackend) {
    let client = backend.client().await;
    let stale = client.acquire_for("f", backend.ttl).await;
    let current = client.acquire("f").await;
    for request in fenced_requests(&client, "f", &stale) {
        request.await.problem(412, "token-stale");
    }
    // These are no refused writes.
    client
        .put("f", "k", "", "v")
        .await
        .problem(400, "token-malformed");
    client.renew("f", &stale).await.problem(412, "lease-lost");
    client.release("f", &stale).await.expect(204);
    let expected = json!({"fence": "f", "reason": "stale", "presented": number(&stale), "current": number(&current),
                          "source": "gateway", "client": "anonymous", "late_ms": "0..600000"});
    // Five of the requests are writes. The others are two reads and a check.
    for rejection in stored(&client, 5).await {
        assert_json(&rejection, &expected);
        for token in [&stale, &current] {
            let secret = token.split_once('-').unwrap().1;
            assert!(!rejection.to_string().contains(secret), "{rejection}");
        }
    }
}

async fn only_a_token_whose_lease_can_have_ended_is_late(backend: GatewayBackend) {
    let client = backend.client().await;
    let held = client.acquire("f").await;
    let forged = format!("{}-{}", number(&held), "0".repeat(32));
    client.put("f", "k", &forged, "v").await.expect(412);
    assert_eq!(stored(&client, 1).await[0]["late_ms"], Value::Null);
    client.release("f", &held).await.expect(204);
    client.put("f", "k", &held, "v").await.expect(412);
    assert!(stored(&client, 2).await[0]["late_ms"].is_u64());
}

async fn checks_and_reads_are_not_listed(backend: GatewayBackend) {
    let client = backend.client().await;
    let forged = format!("1-{}", "0".repeat(32));
    client.check("checked", &forged).await.expect(412);
    client.read("read", "k").token(&forged).await.expect(412);
    client.put("written", "k", &forged, "v").await.expect(412);
    assert_eq!(stored(&client, 1).await[0]["fence"], "written");
}

#[tokio::test]
async fn log_line_of_a_transaction_names_its_fences() {
    let program = Program::new();
    let command = program.command(&["serve", "--listen=127.0.0.1:0", "--store=sqlite:store.db"]);
    let (mut process, client) = program.serve(command).await;
    let (a, b) = (client.acquire("a").await, client.acquire("b").await);
    let operations = json!([{"op": "put", "fence": "a", "key": "k", "value": 1}]);
    client
        .transact(json!({"a": a}), operations.clone())
        .await
        .expect(200);
    client.release("b", &b).await.expect(204);
    client
        .transact(json!({"a": a, "b": b}), operations)
        .await
        .expect(412);
    process.terminate().await;
    let log = process.log();
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("/v1/transactions")));
    assert!(
        lines[0].contains(r#""fence":"a""#) && lines[1].contains(r#""fence":"a,b""#),
        "{log}"
    );
}

async fn keys_are_shown_only_to_readers_of_their_fence(backend: GatewayBackend) {
    let clients = ClientsFile::new([("operator", json!({"*": ["admin", "write"], "open": ["read"]}))]);
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    let client = gateway.client().with_credential(clients.key("operator"));
    let forged = format!("1-{}", "0".repeat(32));
    for fence in ["open", "closed"] {
        client.put(fence, "k", &forged, "v").await.expect(412);
    }
    for rejection in stored(&client, 2).await {
        let key = (rejection["fence"] == "open").then_some("k");
        assert_eq!(rejection["key"].as_str(), key, "{rejection}");
    }
}

async fn many_refusals_are_stored_as_few(backend: GatewayBackend) {
    let gateway = backend.gateway().await;
    let client = gateway.client();
    let token = client.acquire("f").await;
    client.release("f", &token).await.expect(204);
    let started = Instant::now();
    let writes = (0..200).map(|_| until_accepted(|| client.put("f", "k", &token, "v")));
    for response in join_all(writes).await {
        response.problem(412, "token-stale");
    }
    // The gateway stores them before it ends.
    gateway.shutdown.cancel();
    gateway.ended().await;
    let seconds = started.elapsed().as_secs() as usize;
    let rejections = page(&backend.client().await, "limit=1000").await.0;
    let refusals: u64 = rejections
        .iter()
        .map(|rejection| rejection["count"].as_u64().unwrap())
        .sum();
    assert_eq!(refusals, 200);
    assert!(
        rejections.len() <= 2 * (seconds + 1),
        "{} in {seconds} s",
        rejections.len()
    );
}

async fn pages_are_complete_while_rejections_are_stored(backend: GatewayBackend) {
    let client = backend.client().await;
    let (locks, _) = fencegate_gateway::open(&backend.store, None).await.unwrap();
    let store = async |presented: i64| {
        let fence = if presented % 2 == 0 { "even" } else { "odd" };
        let rejection = Rejection {
            source: RejectionSource::Guard,
            client: "a program".into(),
            fence: fence.parse().unwrap(),
            reason: RefusalReason::Stale.as_str(),
            presented,
            current: Some(9),
            at: time::OffsetDateTime::now_utc(),
            count: 2,
            target: None,
        };
        locks.fences().store_rejections(&[rejection]).await.unwrap();
    };
    assert_eq!(page(&client, "").await, (vec![], None));
    for presented in 1..=5 {
        store(presented).await;
    }
    let (all, next) = page(&client, "").await;
    assert_eq!((all.len(), next), (5, None));
    let mut newest = all[0].clone();
    for field in ["id", "at", "late_ms"] {
        newest.as_object_mut().unwrap().remove(field).unwrap();
    }
    let expected = json!({"fence": "odd", "reason": "stale", "presented": "5", "current": "9", "source": "guard",
                          "client": "a program", "table": null, "count": 2});
    assert_eq!(newest, expected);

    let (mut listed, next) = page(&client, "limit=2").await;
    store(6).await;
    let mut next = next;
    while let Some(after) = next {
        let found;
        (found, next) = page(&client, &format!("limit=2&after={after}")).await;
        listed.extend(found);
    }
    assert_eq!(listed, all);
    let (even, _) = page(&client, "fence=even&limit=3").await;
    assert_eq!(even[1..], [all[1].clone(), all[3].clone()]);
}

#[tokio::test]
async fn malformed_queries_are_refused() {
    let table = "
        GET /v1/rejections?limit=(0|1001|-1)
        GET /v1/rejections?after=(0|-1|%2B1|9223372036854775808|x|)
        GET /v1/rejections?colour=red           -> 400 query-malformed
        GET /v1/rejections?fence=(|a%2Fb|.|%0A) -> 400 name-malformed
    ";
    sqlite_client().await.exchange([], table).await;
}
