//! Rules for all requests: paths, methods, request ids, HTTP/2.

use axum::http::Request;
use reqwest::header::HeaderValue;
use testkit::{eventually::CONDITION_TIMEOUT, gateway::lease};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::in_process_gateway::sqlite_client;

#[tokio::test]
async fn unknown_paths_and_methods_are_problems() {
    let client = sqlite_client().await;
    let unknown = "GET (/nope|/v1|/v2/fences/a|a/|a/nope|a/records/) -> 404 route-not-found";
    client.exchange([], unknown).await;
    for (method, path, allowed) in [
        ("GET", "/v1/fences/a/lease", "DELETE,POST,PUT"),
        ("PATCH", "/v1/fences/a/lease", "DELETE,POST,PUT"),
        ("POST", "/v1/fences/a/records/k", "DELETE,GET,HEAD,PATCH,PUT"),
        ("PUT", "/v1/fences/a/records", "GET,HEAD,POST"),
        ("GET", "/v1/transactions", "POST"),
        ("DELETE", "/v1/fences/a", "GET,HEAD"),
        ("GET", "/v1/fences/a/check", "POST"),
        ("POST", "/v1/fences", "GET,HEAD"),
        ("BREW", "/readyz", "GET,HEAD"),
    ] {
        let response = client.request(method, path).await;
        let mut methods: Vec<_> = response
            .header("allow")
            .unwrap()
            .split(',')
            .map(str::trim)
            .collect();
        methods.sort_unstable();
        assert_eq!(methods.join(","), allowed, "{path}");
        response.problem(405, "method-not-allowed");
    }
}

#[tokio::test]
async fn error_after_a_common_mistake_names_the_right_request() {
    let client = sqlite_client().await;
    let token = client.acquire("a").await;
    for (method, path, body, status, advice) in [
        ("PUT", "a/lease", r#"{"ttl": "1h"}"#, 400, "keeps its TTL"),
        ("PUT", "a/lease", r#"{"wait": 1, "ttl": 9}"#, 400, "keeps its TTL"),
        ("POST", "a/lease", "", 409, "use PUT"),
        ("PATCH", "a/tables/t?id=eq.1", "", 405, "/tables/TABLE/KEY"),
        ("DELETE", "a/tables/t?id=eq.1", "", 405, "/tables/TABLE/KEY"),
        (
            "POST",
            "invoices/2026-11/lease",
            "",
            404,
            "invoices:2026-11/lease",
        ),
    ] {
        let request = client.request(method, &format!("/v1/fences/{path}"));
        let problem = request.token(&token).body(body).await.expect(status).text();
        assert!(problem.contains(advice), "{method} {path}: {problem}");
    }
    let without_token = client.request("POST", &lease("a")).await.expect(409);
    assert!(!without_token.text().contains("PUT"));
}

#[tokio::test]
async fn every_response_has_a_request_id() {
    let client = sqlite_client().await;
    let send = async |id: &[u8]| {
        let id = HeaderValue::from_bytes(id).unwrap();
        let response = client.get("/nope").header("x-request-id", id).await;
        response.problem(404, "route-not-found")["request_id"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    for valid in ["a", "4f1c-77:/", &"x".repeat(128)] {
        assert_eq!(send(valid.as_bytes()).await, valid);
    }
    for invalid in [b"".as_slice(), b"a b", b"\xff", "é".as_bytes(), &[b'x'; 129]] {
        let id = send(invalid).await;
        assert!(uuid::Uuid::parse_str(&id).is_ok(), "{id}");
    }
    let [first, second] = [client.get("/livez").await, client.get("/v1/fences").await];
    assert_ne!(
        first.header("x-request-id").unwrap(),
        second.header("x-request-id").unwrap()
    );
}

/// Many clients send head and body in two packets.
#[tokio::test]
async fn connection_of_a_refused_request_goes_on() {
    let mut stream = sqlite_client().await.connect().await;
    for path in ["/v1/nope", "/v1/fences/a/records/k"] {
        let head = format!("PUT {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"}") {
            assert_ne!(stream.read_buf(&mut response).await.unwrap(), 0, "{path}");
        }
        assert!(response.starts_with(b"HTTP/1.1 4"), "{response:?}");
        stream.write_all(b"x").await.unwrap();
    }
    let next = "GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(next.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[tokio::test]
async fn close_after_an_unread_body_is_announced() {
    let client = sqlite_client().await;
    let token = format!("Fencing-Token: {}\r\n", client.acquire("a").await);
    for (token, rest, status, closes) in [
        (&*token, "Content-Length: 1000000000\r\n\r\n", 413, true),
        (&token, "Content-Length: 2000000\r\n\r\nstalls", 413, true),
        ("", "Content-Length: 100000\r\n\r\n", 428, true),
        ("", "Content-Length: 1\r\nExpect: 100-continue\r\n\r\n", 428, true),
        ("", "Transfer-Encoding: chunked\r\n\r\n", 428, true),
        (
            &token,
            "Transfer-Encoding: chunked\r\n\r\n1\r\nv\r\n0\r\n\r\n",
            201,
            false,
        ),
        (&token, "Content-Length: 1\r\n\r\nv", 200, false),
    ] {
        let mut stream = client.connect().await;
        let request = format!("PUT /v1/fences/a/records/k HTTP/1.1\r\nHost: localhost\r\n{token}{rest}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{rest}: {head}");
        assert_eq!(head.contains("connection: close"), closes, "{rest}: {head}");
    }
}

#[tokio::test]
async fn waiting_requests_on_a_connection_keep_no_renewal_out() {
    let client = sqlite_client().await;
    let token = client.acquire("a").await;
    let url = format!("http://localhost{}", lease("a"));
    let (mut requests, connection) = h2::client::handshake(client.connect().await).await.unwrap();
    tokio::spawn(connection);
    let renewed = async {
        let mut waiting = Vec::new();
        for _ in 0..250 {
            requests = requests.ready().await.unwrap();
            let (response, mut stream) = requests
                .send_request(Request::post(&url).body(()).unwrap(), false)
                .unwrap();
            stream.send_data(r#"{"wait": "1m"}"#.into(), true).unwrap();
            waiting.push(response);
        }
        let renewal = Request::put(&url).header("fencing-token", &token).body(());
        requests = requests.ready().await.unwrap();
        let (response, _) = requests.send_request(renewal.unwrap(), true).unwrap();
        response.await.unwrap().status()
    };
    let renewed = tokio::time::timeout(CONDITION_TIMEOUT, renewed).await;
    assert_eq!(renewed.expect("the renewal waits for the other requests"), 200);
}

/// A browser runs only the dashboard's own script.
#[tokio::test]
async fn dashboard_loads_nothing_from_elsewhere() {
    let response = sqlite_client().await.get("/").await.expect(200);
    assert_eq!(response.header("content-type"), Some("text/html; charset=utf-8"));
    let policy = response.header("content-security-policy").unwrap();
    let parts =
        "default-src 'none'|connect-src 'self'|frame-ancestors 'none'|script-src 'sha256-|style-src 'sha256-";
    for part in parts.split('|') {
        assert!(policy.contains(part), "{policy}");
    }
    assert!(!policy.contains("unsafe"), "{policy}");
    // The name of a namespace, which no browser fetches.
    let page = response.text().replace("'http://www.w3.org/2000/svg'", "");
    let lines = page
        .lines()
        .map(str::trim_start)
        .filter(|line| !line.starts_with("// "));
    let forbidden = "http:|https:|//|src=|@import|url(| style=| onclick=|innerHTML|localStorage";
    for forbidden in forbidden.split('|') {
        let line = lines.clone().find(|line| line.contains(forbidden));
        assert_eq!(line, None, "{forbidden}");
    }
    for element in ["<script", "<style"] {
        assert_eq!(page.matches(element).count(), 1, "{element}");
    }
}
