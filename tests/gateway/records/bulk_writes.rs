//! Bulk writes: many records in one request, each written or refused by itself.

use std::time::Duration;

use serde_json::json;
use testkit::{
    Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, HttpRequest, HttpResponse, assert_json},
};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::in_process_gateway::{GatewayBackend, sqlite_client};

on_every_store! {
    lines_are_executed_in_order_until_the_lease_is_lost
}

async fn lines_are_executed_in_order_until_the_lease_is_lost(backend: GatewayBackend) {
    let client = backend.client().await;
    let token = client.acquire("a").await;
    lines_are_executed_in_order_and_fail_by_themselves(&client, &token).await;
    lost_lease_ends_the_request(&client, &token).await;
}

fn write(client: &HttpClient, token: &str, body: impl Into<reqwest::Body>) -> HttpRequest {
    let request = client.request("POST", "/v1/fences/a/records");
    request.header("fencing-token", token).body(body)
}

/// Returns a line that writes a record, as a chunk of a body.
pub fn chunk(key: &str) -> Vec<u8> {
    let line = format!("{{\"key\":\"{key}\",\"value\":1}}\n");
    format!("{:x}\r\n{line}\r\n", line.len()).into_bytes()
}

async fn lines_are_executed_in_order_and_fail_by_themselves(client: &HttpClient, token: &str) {
    let table = r#"POST a/records | token: $a | (idempotency-key|if-match|if-none-match): * | {"key":"k1","value":0}
                   -> 400 header-malformed"#;
    client.exchange([("a", token)], table).await;
    let mut body = String::new();
    // More than the gateway writes at once.
    for n in 0..300 {
        body += &format!("{{\"key\":\"k{}\",\"value\":{n}}}\n", n % 100);
    }
    body += "{\"key\":\"k1\",\"value\":0,\"if_none_match\":\"*\"}\nnonsense\n{\"op\":\"delete\",\"key\":\"k0\"}\n";
    body += "{\"key\":\"last\",\"value_base64\":\"eA==\"}";
    let answer = write(client, token, body).await.expect(200).json();
    let failed =
        json!([{"line": 301, "problem": "version-mismatch"}, {"line": 302, "problem": "body-malformed"}]);
    assert_json(&answer, &json!({"written": 302, "failed": failed}));
    client.read("a", "k0").await.expect(404);
    for n in [1, 50, 99] {
        assert_eq!(client.read("a", &format!("k{n}")).await.json(), json!(200 + n));
    }
    assert_eq!(client.read("a", "last").await.body, b"x");
}

/// Sends the head of a write to the fence `a`, whose body follows in chunks.
pub async fn begin_stream(client: &HttpClient, token: &str) -> TcpStream {
    let mut upload = client.connect().await;
    let head = format!(
        "POST /v1/fences/a/records HTTP/1.1\r\nHost: localhost\r\nFencing-Token: {token}\r\n\
         Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    );
    upload.write_all(head.as_bytes()).await.unwrap();
    upload
}

async fn lost_lease_ends_the_request(client: &HttpClient, token: &str) {
    let mut upload = begin_stream(client, token).await;
    upload.write_all(b"5\r\nNaN\n\n\r\n").await.unwrap();
    upload.write_all(&chunk("before")).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        client.read("a", "before").await.status == 200
    })
    .await;
    client.release("a", token).await.expect(204);
    upload.write_all(&chunk("after")).await.unwrap();
    let answer = HttpResponse::read(upload).await;
    let problem = answer.problem(412, "token-stale");
    let detail = problem["detail"].as_str().unwrap();
    assert!(
        detail.starts_with("line 4: ") && detail.contains("1 were executed"),
        "{detail}"
    );
    let failed = json!([{"line": 1, "problem": "body-malformed"}, {"line": 4, "problem": "token-stale"}]);
    assert_json(&problem, &json!({"written": 1, "failed": failed, "last_line": 4}));
    client.read("a", "after").await.expect(404);
    write(client, token, "").await.problem(412, "token-stale");
}

#[tokio::test]
async fn restart_of_the_database_keeps_the_order() {
    let mut backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    backend.postgres.as_mut().unwrap().restart().await;
    // The first writes are refused until the lease is renewed.
    let lines: String = (0..=200)
        .map(|n| format!("{{\"key\":\"k\",\"value\":{n}}}\n"))
        .collect();
    let answer = write(&client, &token, lines).await.expect(200).json();
    assert_eq!(answer, json!({"written": 201, "failed": []}));
    assert_eq!(client.read("a", "k").await.json(), json!(200));
}

#[tokio::test]
async fn body_that_breaks_off_is_no_complete_one() {
    let client = sqlite_client().await;
    let token = client.acquire("a").await;
    let head = format!(
        "POST /v1/fences/a/records HTTP/1.1\r\nHost: localhost\r\nFencing-Token: {token}\r\nTransfer-Encoding: chunked\r\n\r\n"
    );
    let request = [head.as_bytes(), &chunk("k1"), b"no length\r\n"].concat();
    let problem = client.raw(request).await.problem(400, "body-malformed");
    let detail = problem["detail"].as_str().unwrap();
    assert!(
        detail.contains("line 2: ") && detail.contains("1 were executed"),
        "{detail}"
    );
}

#[tokio::test]
async fn blank_lines_are_skipped_and_keep_their_numbers() {
    let client = sqlite_client().await;
    let token = client.acquire("a").await;
    // More blank lines than may fail, as a Windows program saves them, and a line in Latin-1.
    let body = [
        b"\xef\xbb\xbf\r\n".as_slice(),
        &b" \t\r\n".repeat(1500),
        b"{\"key\":\"k1\",\"value\":\"\xe4\"}\r\n{\"key\":\"k2\",\"value\":2}\r\n\n",
    ];
    let answer = write(&client, &token, body.concat()).await.expect(200).json();
    let failed = json!([{"line": 1502, "problem": "body-malformed"}]);
    assert_json(&answer, &json!({"written": 1, "failed": failed}));
    client.read("a", "k1").await.expect(404);
    assert_eq!(client.read("a", "k2").await.json(), json!(2));
}

#[tokio::test]
async fn interrupted_request_accounts_for_the_lines_after_the_error() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    // Line 1001 is one failure too many. The lines after it are already under way.
    let records = (1002..=1400).map(|n| format!("{{\"key\":\"k{n}\",\"value\":1}}\n"));
    let body = "x\n".repeat(1001) + &records.collect::<String>();
    let problem = write(&client, &token, body).await.problem(400, "body-malformed");
    let stored = client.get("/v1/fences/a/records?limit=1000").await.json();
    let stored = stored["records"].as_array().unwrap().len();
    assert_json(&problem, &json!({"written": stored, "last_line": 1001 + stored}));
    assert_eq!(problem["failed"].as_array().unwrap().len(), 1001);
}

#[tokio::test]
async fn line_that_may_be_retried_ends_the_request() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let impatient = backend
        .gateway_with(|config| config.write_timeout = Duration::from_secs(2))
        .await;
    let token = client.acquire("a").await;
    client.put("a", "price", &token, "0").await.expect(201);
    let mut blocker = Session::open(&backend.store).await;
    blocker
        .must("begin; select from fencegate.record for update")
        .await;
    let lines = [("price", 1), ("other", 2), ("price", 3), ("last", 4)]
        .map(|(key, value)| format!("{}\n", json!({"key": key, "value": value})));

    let response = write(&impatient.client(), &token, lines.concat()).await;
    let failed = json!([{"line": 1, "problem": "store-busy"}]);
    assert_json(
        &response.problem(503, "store-busy"),
        &json!({"written": 1, "failed": failed, "last_line": 2, "retryable": false}),
    );
    client.read("a", "last").await.expect(404);

    blocker.must("rollback").await;
    let rest = lines[0].clone() + &lines[2..].concat();
    write(&client, &token, rest).await.expect(200);
    for (key, value) in [("price", 3), ("other", 2), ("last", 4)] {
        assert_eq!(client.read("a", key).await.json(), json!(value));
    }
}

#[tokio::test]
async fn json_array_is_told_about_json_lines() {
    let client = sqlite_client().await;
    let token = client.acquire("a").await;
    let line = r#"{"key":"k","value":1}"#;
    let long = format!("[{}]", vec![line; 1000].join(","));
    for array in [format!("[{line}]"), format!("[\n{line},\n{line}\n]\n"), long] {
        let problem = write(&client, &token, array).await.problem(400, "body-malformed");
        assert_json(&problem, &json!({"detail": "*JSON Lines*", "written": 0}));
    }
    client.read("a", "k").await.expect(404);
}
