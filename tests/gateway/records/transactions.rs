//! Transactions: several writes under several fences, all or none.

use futures::future::join_all;
use serde_json::{Value, json};
use testkit::gateway::{HttpClient, HttpRequest, HttpResponse};

use crate::{
    in_process_gateway::{GatewayBackend, sqlite_gateway},
    leases::tokens::assert_stale,
};

on_every_store! {
    all_operations_are_executed_in_order_or_none
    overlapping_transactions_all_succeed
}

fn put(fence: &str, key: &str, value: impl Into<Value>) -> Value {
    json!({"op": "put", "fence": fence, "key": key, "value": value.into()})
}

fn delete(fence: &str, key: &str) -> Value {
    json!({"op": "delete", "fence": fence, "key": key})
}

async fn all_operations_are_executed_in_order_or_none(backend: GatewayBackend) {
    let client = backend.client().await;
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>"}
        POST b/lease -> 201 | {"token": "<stale>", "number": "<late>"}
        POST /v1/transactions | {"tokens": {"a": "$a", "b": "$stale"}, "operations": [
            {"op": "put", "fence": "a", "key": "k", "value": 1, "if_none_match": "*"},
            {"op": "put", "fence": "a", "key": "k", "value": 2, "if_match": "*"},
            {"op": "delete", "fence": "a", "key": "k"},
            {"op": "put", "fence": "a", "key": "k", "value": 1, "if_none_match": "*"},
            {"op": "put", "fence": "a", "key": "k", "value": 2, "if_match": "*"},
            {"op": "put", "fence": "a", "key": "k", "value": {"n":3}},
            {"op": "delete", "fence": "a", "key": "never"},
            {"op": "put", "fence": "b", "key": "k", "value": "from a"}]}
        -> 200 | cache-control: no-store | {"results": [
            {"existed": false, "version": "<v0>"}, {"existed": true, "version": "<v1>"}, {"existed": true, "version": null},
            {"existed": false, "version": "<v3>"}, {"existed": true, "version": "<v4>"}, {"existed": true, "version": "<v5>"},
            {"existed": false, "version": null}, {"existed": false, "version": "*"}]}
        GET a/records/k -> 200 | etag: "$v5" | content-type: application/json | $json
        GET b/records/k -> 200 | "from a"

        # A stale token refuses all operations, also if none needs it.
        DELETE b/lease | token: $stale -> 204
        POST b/lease -> 201 | {"token": "<b>", "number": "<current>"}
        POST /v1/transactions | {"tokens": {"a": "$a", "b": "$stale"}, "operations": [$put_a(, $put_b|)]}
        -> 412 token-stale | {"fence": "b", "presented": "$late", "current": "$current"}
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [$put_a, $put_b]} -> 428 token-required | {"fence": "b"}
        GET (a|b)/records/new -> 404

        # So does a condition that is not met.
        POST /v1/transactions | {"tokens": {"a": "$a", "b": "$b"}, "operations": [$put_b,
            {"op": "put", "fence": "a", "key": "k", "value": 1, ("if_match": "1"|"if_match": "\"x\""|"if_none_match": "*")}]}
        -> 412 version-mismatch | {"fence": "a", "detail": "operation 1: *"}
        GET a/records/k -> 200 | $json
        GET b/records/new -> 404

        # A version may have its quotes or not.
        POST /v1/transactions | {"tokens": {"a": "$a", "b": "$b"}, "operations": [$put_b,
            {"op": "put", "fence": "a", "key": "k", "value": 1, "if_match": "\"$v5\""}]}
        -> 200 | {"results": [{}, {"version": "<last>"}]}
        POST /v1/transactions | {"tokens": {"a": "$a", "b": "$b"}, "operations": [$put_b,
            {"op": "delete", "fence": "a", "key": "k", "if_match": "$last"}]} -> 200
    "#;
    let [put_a, put_b] = ["a", "b"].map(|fence| put(fence, "new", 1).to_string());
    let variables = [("json", r#"{"n":3}"#), ("put_a", &put_a), ("put_b", &put_b)];
    let seen = client.exchange(variables, table).await;
    let versions = ["v0", "v1", "v3", "v4", "v5"].map(|name| seen[name].parse::<i64>().unwrap());
    assert!(versions.is_sorted_by(|a, b| a < b), "{versions:?}");
    assert_stale(&client, "b", &seen["stale"], Some(&seen["b"])).await;
}

/// Repeats a request while the database is busy. On a slow machine the gateway gives up waiting, and nothing was changed.
pub async fn until_accepted(request: impl Fn() -> HttpRequest) -> HttpResponse {
    loop {
        let response = request().await;
        if response.status != 503 {
            return response;
        }
        response.problem(503, "store-busy");
    }
}

/// Transactions write the same records in every order, among single writes, through two gateways. None is lost, and none
/// waits for another forever.
async fn overlapping_transactions_all_succeed(backend: GatewayBackend) {
    let clients = [backend.client().await, backend.client().await];
    let (a, b) = (&clients[0].acquire("a").await, &clients[0].acquire("b").await);
    let writes = (0..24).map(async |i: usize| {
        let client = &clients[i % 2];
        let records = [("a", "1"), ("b", "2"), ("a", "3"), ("b", "1")];
        let (x, y) = (records[i % 4], records[(i + 1 + i % 3) % 4]);
        let own = put("a", &format!("own/{i}"), i);
        let operations = match i % 3 {
            0 => json!([put(x.0, x.1, i), own, put(y.0, y.1, i)]),
            1 => json!([delete(x.0, x.1), put(y.0, y.1, i), own]),
            _ => json!([own, put(x.0, x.1, i), delete(y.0, y.1)]),
        };
        let (fence, token, key) = [("a", a, "3"), ("b", b, "1"), ("a", a, "1")][i % 3];
        let operations = &operations;
        let (transacted, written, created) = tokio::join!(
            until_accepted(|| client.transact(json!({"a": a, "b": b}), operations.clone())),
            until_accepted(|| client.put(fence, key, token, "x")),
            until_accepted(|| client.put(fence, key, token, "x").header("if-none-match", "*")),
        );
        transacted.expect(200);
        assert!(matches!(written.status, 200 | 201), "{written:?}");
        assert!(matches!(created.status, 201 | 412), "{created:?}");
    });
    join_all(writes).await;
    let list = clients[0].get("/v1/fences/a/records?prefix=own/").await.json();
    assert_eq!(list["records"].as_array().unwrap().len(), 24);
}

async fn client_with_fence() -> (HttpClient, String) {
    let gateway = sqlite_gateway(|config| {
        config.max_value = 100;
        config.max_transaction = 100_000;
    });
    let client = gateway.await.client();
    let token = client.acquire("a").await;
    (client, token)
}

#[tokio::test]
async fn values_are_json_or_any_bytes() {
    let (client, token) = client_with_fence().await;
    let operations = r#"[
        {"op": "put", "fence": "a", "key": "bytes", "value_base64": "AP8="},
        {"op": "put", "fence": "a", "key": "text", "value_base64": "aGk=", "content_type": "text/plain"},
        {"op": "put", "fence": "a", "key": "null", "value": null},
        {"op": "put", "fence": "a", "key": "ld", "value": {"n":1.50e400}, "content_type": "application/ld+json"}]"#;
    let body = format!(r#"{{"tokens": {{"a": "{token}"}}, "operations": {operations}}}"#);
    client
        .request("POST", "/v1/transactions")
        .body(body)
        .await
        .expect(200);
    for (key, bytes, content_type) in [
        ("bytes", &b"\x00\xff"[..], "application/octet-stream"),
        ("text", b"hi", "text/plain"),
        ("null", b"null", "application/json"),
        // Numbers stay as they were written.
        ("ld", br#"{"n":1.50e400}"#, "application/ld+json"),
    ] {
        let read = client.read("a", key).await.expect(200);
        assert_eq!(
            (&*read.body, read.header("content-type")),
            (bytes, Some(content_type)),
            "{key}"
        );
    }
}

#[tokio::test]
async fn malformed_transactions_are_refused() {
    let (client, token) = client_with_fence().await;
    let table = r#"
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [{"op": "put", "fence": "a", "key": "k"
            (|, "value_base64": "?"|, "value": 1, "value_base64": "")}]}
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [{"op": "put", "fence": "a", "key": "k", "value": 1,
            ("content_type": "a\nb"|"content_type": "garbage"|"if_match": "x"|"if_none_match": "1"|"if_match": "1", "if_none_match": "*")}]}
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [{"op": "(delete|merge)", "fence": "a", "key": "k", "value": 1}]}
        POST /v1/transactions | (|{}|[{"a": "$a"}, [$put]]|{"tokens": [], "operations": [$put]})
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": ([]|[$put$128]|[["put", "a", "k", 1, null, null, null, null]])}
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [$put], "colour": 1}
        # One of the two tokens would be ignored.
        POST /v1/transactions | {"tokens": {"a": "1-00000000000000000000000000000000", "a": "$a"}, "operations": [$put]}
        -> 400 body-malformed | ! struct

        POST /v1/transactions | {"tokens": {}, "operations": [$put]}         -> 428 token-required
        POST /v1/transactions | {"tokens": {"a": "x"}, "operations": [$put]} -> 400 token-malformed
        POST /v1/transactions | {"tokens": {"a": "7"}, "operations": [$put]} -> 412 token-stale
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [{"op": "put", "value": 1, ("fence": "a/b", "key": "k"|"fence": "a", "key": "")}]}
        -> 400 name-malformed
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [{"op": "put", "fence": "a", "key": "k", "value": "($x100|$x100000)"}]}
        -> 413 body-too-large
        GET a/records/k -> 404
        POST /v1/transactions | {"tokens": {"a": "$a"}, "operations": [$put$127]} -> 200
    "#;
    let put = put("a", "k", 1).to_string();
    let more = |count| format!(", {put}").repeat(count);
    let (most, too_many) = (more(127), more(128));
    let variables = [("a", &*token), ("put", &put), ("127", &most), ("128", &too_many)];
    client.exchange(variables, table).await;
}
