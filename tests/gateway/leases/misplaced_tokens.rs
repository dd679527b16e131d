//! The token of one fence in a request for another.

use fencegate_gateway::http::Config;
use serde_json::json;
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpClient, assert_json, number},
};

use super::tokens::fenced_requests;
use crate::{
    in_process_gateway::{GatewayBackend, InProcessGateway},
    rows::ServedTables,
};

on_every_store! {
    other_fence_is_named_only_to_its_readers
    misplaced_token_is_not_late
}

/// Waits until this many refusals are stored with this reason, and returns whether each entry is late.
async fn stored(client: &HttpClient, reason: &str, count: u64) -> Vec<bool> {
    let mut is_late = Vec::new();
    eventually(CONDITION_TIMEOUT, async || {
        let page = client.get("/v1/rejections").await.json();
        let all = page["rejections"].as_array().unwrap().iter();
        let found = all.filter(|rejection| rejection["reason"] == reason);
        is_late = found.clone().map(|found| found["late_ms"].is_u64()).collect();
        found.map(|found| found["count"].as_u64().unwrap()).sum::<u64>() == count
    })
    .await;
    is_late
}

async fn other_fence_is_named_only_to_its_readers(backend: GatewayBackend) {
    let clients = ClientsFile::new([
        ("reader", json!({"*": ["lease", "write", "read"]})),
        ("writer", json!({"*": ["lease", "write"], "b": ["read"]})),
    ]);
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    let client = |name| gateway.client().with_credential(clients.key(name));
    let token = client("reader").acquire("hidden").await;
    client("reader").acquire("b").await;
    for (name, named) in [("reader", ", \"hidden\""), ("writer", "")] {
        let client = client(name);
        let detail = format!(
            "token {} belongs to another fence{named}: acquire b, and use the token of that lease",
            number(&token)
        );
        let mut problems = vec![client.renew("b", &token).await.problem(412, "lease-lost")];
        for request in fenced_requests(&client, "b", &token) {
            problems.push(request.await.problem(412, "token-stale"));
        }
        for problem in problems {
            assert_eq!(problem["detail"], detail);
            assert_eq!(
                problem.to_string().contains("hidden"),
                name == "reader",
                "{problem}"
            );
        }
    }
    client("reader").renew("hidden", &token).await.expect(200);
}

async fn misplaced_token_is_not_late(backend: GatewayBackend) {
    let client = backend.client().await;
    let misplaced = client.acquire("a").await;
    // If the database grants the leases, both tokens have the same number.
    let stale = client.acquire("b").await;
    client.release("b", &stale).await.expect(204);
    client.acquire("b").await;
    let unknown = format!("999999-{}", "0".repeat(32));
    for token in [&misplaced, &stale, &misplaced] {
        client.put("b", "k", token, "v").await.problem(412, "token-stale");
    }
    assert!(!stored(&client, "other-fence", 2).await.contains(&true));
    assert_eq!(stored(&client, "stale", 1).await, [true]);

    let problem = client
        .put("b", "k", &unknown, "v")
        .await
        .problem(412, "token-stale");
    assert_json(
        &problem,
        &json!({"detail": "*may belong to another fence or database*"}),
    );
    assert_eq!(stored(&client, "stale", 2).await, [false, true]);

    client.renew("b", &misplaced).await.problem(412, "lease-lost");
    let metrics = client.get("/metrics").await.text();
    let losses = metrics
        .lines()
        .find(|line| line.starts_with("fencegate_lease_losses_total"));
    assert!(losses.unwrap().ends_with(" 0"), "{metrics}");
}

#[tokio::test]
async fn rows_functions_and_bulk_writes_name_the_fence_among_thousands() {
    let create = "
        create table invoice (id int primary key, tenant text);
        create table guarded (like invoice including all);
        select fencegate.protect('guarded', fence_column => 'tenant');
        create function echo(tenant text) returns text language sql return tenant;
        insert into fencegate.current_token (name, number, granted_at)
        select n, 1, now() from generate_series(1, 20000) n";
    let tables = ["invoice:fence-column=tenant", "guarded"];
    let mut served = ServedTables::with_functions(&[create], &tables, &["echo:fence-argument=tenant"]).await;
    let requests = r#"
        POST a/lease | {"ttl": "5m"} -> 201 | {"token": "<a>"}
        POST b/lease | {"ttl": "5m"} -> 201
        (PUT|PATCH|DELETE) b/tables/(invoice|guarded)/1 | token: $a | {}
        POST b/tables/(invoice|guarded) | token: $a | ({"id": 1}|[{"id": 1}, {"id": 2}])
        POST b/tables/invoice | token: $a | idempotency-key: k | {"id": 1}
        GET b/tables/(invoice|invoice/1) | token: $a
        POST b/functions/echo | token: $a | {}
        POST b/records | token: $a | content-type: application/x-ndjson | {"key": "k", "value": 1}
        POST /v1/transactions | {"tokens": {"a": "$a", "b": "$a"}, "operations": [
            {"fence": "a", "key": "k", "value": 1}, {"fence": "b", "table": "invoice", "key": 1, "value": {}}]}
        -> 412 token-stale | {"fence": "b", "detail": "token 1 belongs to another fence, \"a\": acquire b*"}
    "#;
    let token = &served.client.exchange([], requests).await["a"];
    let enter = sqlx::query("select fencegate.enter('b', $1) where true").bind(token);
    let error = enter
        .execute(&mut served.sql.connection)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("belongs to another fence, \"a\""), "{error}");
}

#[tokio::test]
async fn refusal_does_not_wait_for_the_lookup_of_another() {
    let backend = GatewayBackend::postgres().await;
    let (proxy, url) = backend.database_proxy().await;
    let mut config = Config::default();
    config.probe_timeout = 10 * CONDITION_TIMEOUT;
    let client = InProcessGateway::start(&url, None, config).await.client();
    let token = client.acquire("a").await;
    proxy.pause_at_request(|request| String::from_utf8_lossy(request).contains("fence_of_token"));
    // Each lookup hangs until its statement times out, after five seconds.
    let refusal = async || client.renew("b", &token).await.problem(412, "lease-lost");
    let second = async {
        proxy.until_faults_fired().await;
        refusal().await;
    };
    tokio::select! {
        _ = refusal() => panic!("the second refusal has waited for the first"),
        () = second => {}
    }
}
