//! Servers that are down, silent or not set up, and answers of the database that are lost.

use std::time::Duration;

use fencegate::internal::lock::{Attempt, RequestTimeout};
use fencegate_gateway::http::Config;
use futures::future::join_all;
use serde_json::json;
use testkit::{
    Postgres, Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, record},
};
use tokio::{io::AsyncWriteExt, net::TcpListener};

use crate::{
    in_process_gateway::{GatewayBackend, InProcessGateway, SHORT_TIMEOUT},
    leases::tokens::{assert_stale, fenced_requests},
};

/// Waits for a metric.
pub async fn until_metric(client: &HttpClient, sample: &str) {
    let line = format!("\nfencegate_{sample}\n");
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/metrics").await.text().contains(&line)
    })
    .await;
}

#[tokio::test]
async fn writes_go_on_without_the_lock_service() {
    let mut backend = GatewayBackend::etcd().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    backend.etcd.as_mut().unwrap().kill9();
    client.put("a", "k", &token, "v").await.expect(201);
    client.check("a", &token).await.expect(200);
    for request in [client.lease("b", json!({})), client.renew("a", &token)] {
        request.await.problem(503, "lock-service-unavailable");
    }
    // It can still do something useful.
    let health = client.get("/readyz").await.expect(200).json();
    assert_eq!(
        (&health["status"], &health["store"]["problem"]),
        (&json!("ready"), &json!(null))
    );
    assert!(health["lock_service"]["problem"].is_string(), "{health}");
    until_metric(&client, "lock_service_up 0").await;
    until_metric(&client, "store_up 1").await;
    let fence = client.get("/v1/fences/a").await.expect(200).json();
    assert_eq!(fence["lock_service_answers"], false);

    // The token is refused from then on, although the lock stays until it expires.
    let problem = client
        .release("a", &token)
        .await
        .problem(503, "lock-service-unavailable");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("the token can no longer write"), "{detail}");
    assert_stale(&client, "a", &token, Some(&token)).await;

    backend.etcd.as_mut().unwrap().restart().await;
    eventually(CONDITION_TIMEOUT, async || {
        client.release("a", &token).await.status == 204
    })
    .await;
    client.lease("a", json!({})).await.expect(201);
    client.get("/readyz").await.expect(200);
    until_metric(&client, "lock_service_up 1").await;
}

#[tokio::test]
async fn gateway_without_a_server_sends_clients_and_balancers_elsewhere() {
    let mut backend = GatewayBackend::etcd().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    let held = client.lease("a", json!({})).await.expect(409);
    assert_eq!(held.header("connection"), None);
    eventually(CONDITION_TIMEOUT, async || {
        let ready = client.get("/readyz").await;
        ready.status == 200 && ready.header("degraded").is_none()
    })
    .await;

    backend.etcd.as_mut().unwrap().kill9();
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/readyz").await.header("degraded") == Some("true")
    })
    .await;
    let renewal = client.renew("a", &token).await.expect(503);
    assert_eq!(renewal.header("connection"), Some("close"));

    backend.postgres.as_mut().unwrap().kill9();
    let write = client.put("a", "k", &token, "v").await.expect(503);
    assert_eq!(write.header("connection"), Some("close"));

    let (mut requests, connection) = h2::client::handshake(client.connect().await).await.unwrap();
    let connection = tokio::spawn(connection);
    let read = axum::http::Request::get(format!("http://localhost{}", record("a", "k")));
    let (response, _) = requests.send_request(read.body(()).unwrap(), true).unwrap();
    assert_eq!(response.await.unwrap().status(), 503);
    eventually(CONDITION_TIMEOUT, async || connection.is_finished()).await;
}

#[tokio::test]
async fn leases_are_renewed_without_the_database() {
    let mut backend = GatewayBackend::etcd().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    client.put("a", "k", &token, "v").await.expect(201);
    backend.postgres.as_mut().unwrap().kill9();
    client.renew("a", &token).await.expect(200);
    let health = client.get("/readyz").await.expect(200).json();
    let problem = health["store"]["problem"].as_str().unwrap();
    assert!(problem.contains("refused"), "{problem}");
    assert_eq!(health["lock_service"]["problem"], json!(null));
    until_metric(&client, "store_up 0").await;
    client.read("a", "k").await.problem(503, "store-unavailable");
    backend.postgres.as_mut().unwrap().restart().await;
    client.put("a", "k", &token, "w").await.expect(200);
}

#[tokio::test]
async fn requests_are_refused_as_retryable_without_the_database() {
    let mut backend = GatewayBackend::on(Postgres::builder().durable().start().await).await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    client.put("a", "k", &token, "v").await.expect(201);
    backend.postgres.as_mut().unwrap().kill9();
    // A write on a connection that breaks under it may have happened. Later ones are not sent.
    eventually(CONDITION_TIMEOUT, async || {
        let response = client.put("a", "k", &token, "w").await.expect(503);
        response.json()["type"] != "urn:fencegate:problem:outcome-unknown"
    })
    .await;
    let mut requests = fenced_requests(&client, "a", &token);
    requests.extend([
        client.get("/v1/fences"),
        client.get("/v1/fences/a"),
        client.lease("b", json!({})),
        client.renew("a", &token),
        client.release("a", &token),
    ]);
    for response in join_all(requests.into_iter().map(IntoFuture::into_future)).await {
        let text = response.text();
        assert!(!text.contains("postgres") && !text.contains("os error"), "{text}");
        response.problem(503, "store-unavailable");
    }
    assert_eq!(
        client.get("/readyz").await.expect(503).json()["status"],
        "not-ready"
    );
    client.get("/livez").await.expect(200);

    backend.postgres.as_mut().unwrap().restart().await;
    client.get("/readyz").await.expect(200);
    assert_eq!(client.text("a", "k").await.as_deref(), Some("v"));
    client.put("a", "k", &token, "w").await.expect(200);
    client.release("a", &token).await.expect(204);
}

#[tokio::test]
async fn missing_rights_and_tables_are_for_the_operator() {
    let server = Postgres::start().await;
    let client = InProcessGateway::start(&server.url(), None, Config::default())
        .await
        .client();
    let token = client.acquire("a").await;
    client.put("a", "k", &token, "v").await.expect(201);
    Session::open(&server.url())
        .await
        .must("create role bare login")
        .await;
    let as_role = server.url().replace("postgres://postgres@", "postgres://bare@");
    let without_tables = server.create_database().await;
    for (url, expected) in [(&as_role, "role"), (&without_tables, "fencegate migrate --store")] {
        // The gateway's start would create the tables.
        let (locks, store) = fencegate_gateway::open(url, None).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = InProcessGateway::serve(listener, locks, store.clone(), Config::default()).client();
        let mut requests = fenced_requests(&client, "a", &token);
        requests.extend([
            client.lease("b", json!({})),
            client.get("/v1/fences"),
            client.get("/v1/rejections"),
            client.release("a", &token),
        ]);
        for response in join_all(requests.into_iter().map(IntoFuture::into_future)).await {
            let problem = response.problem(503, "not-ready");
            assert!(
                problem["detail"].as_str().unwrap().contains(expected),
                "{problem}"
            );
        }
        let health = client.get("/readyz").await.expect(503).json();
        assert_eq!(health["status"], "not-ready");
        if url == &without_tables {
            store.migrate().await.unwrap();
            client.get("/readyz").await.expect(200);
            client.lease("a", json!({})).await.expect(201);
        }
    }
    client.put("a", "k", &token, "w").await.expect(200);
}

#[tokio::test]
async fn lost_answer_to_a_commit_is_an_unknown_outcome() {
    let mut backend = GatewayBackend::postgres().await;
    let proxy;
    (proxy, backend.store) = backend.database_proxy().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    client.put("a", "k", &token, "before").await.expect(201);
    // A single write commits in the request that has the value.
    let lost = proxy.cut_on_request(|bytes| bytes.windows(5).any(|window| window == b"after"));
    client
        .put("a", "k", &token, "after")
        .await
        .problem(503, "outcome-unknown");
    lost.await.expect("an answer was lost");
    eventually(CONDITION_TIMEOUT, async || {
        client.text("a", "k").await.as_deref() == Some("after")
    })
    .await;
    client.put("a", "k", &token, "again").await.expect(200);
}

#[tokio::test]
async fn write_goes_on_without_its_client() {
    let backend = GatewayBackend::postgres().await;
    let token = backend.client().await.acquire("a").await;
    backend
        .client()
        .await
        .put("a", "k", &token, "before")
        .await
        .expect(201);
    let client = backend.gateway_with(|_| ()).await.client();
    until_metric(&client, "batch_writes_count 0").await;
    let request = format!(
        "PUT {} HTTP/1.1\r\nHost: localhost\r\nFencing-Token: {token}",
        record("a", "k")
    );
    let request = format!("{request}\r\nContent-Length: 5\r\n\r\nfirst");
    let mut session = Session::open(&backend.store).await;
    session
        .must("begin; select 1 from fencegate.record for update")
        .await;
    let mut stream = client.connect().await;
    stream.write_all(request.as_bytes()).await.unwrap();
    // Postgres shows the wait for the lock only for milliseconds: then the gateway polls.
    eventually(CONDITION_TIMEOUT, async || {
        let metrics = client.get("/metrics").await.text();
        !metrics.contains("\nfencegate_batch_writes_count 0\n")
    })
    .await;
    drop(stream);
    // Long enough for the gateway to notice that the client has gone.
    tokio::time::sleep(SHORT_TIMEOUT).await;
    assert_eq!(client.text("a", "k").await.as_deref(), Some("before"));
    session.must("commit").await;
    eventually(CONDITION_TIMEOUT, async || {
        client.text("a", "k").await.as_deref() == Some("first")
    })
    .await;
}

#[tokio::test]
async fn record_write_that_times_out_in_the_queue_blames_no_other_transaction() {
    let backend = GatewayBackend::postgres().await;
    let patient = backend.client().await;
    let token = patient.acquire("a").await;
    let gateway = backend.gateway_with(|config| config.write_timeout = Duration::ZERO);
    let client = gateway.await.client();
    let request = r#"PUT a/records/k | token: $t | x -> 503 store-busy | {"detail": "*overloaded*"}"#;
    client.exchange([("t", &token)], request).await;
    assert_eq!(patient.text("a", "k").await, None);
}

#[tokio::test]
async fn record_write_that_has_timed_out_is_not_written_later() {
    let backend = GatewayBackend::postgres().await;
    let patient = backend.client().await;
    let token = patient.acquire("a").await;
    patient.put("a", "k", &token, "before").await.expect(201);
    let client = backend
        .gateway_with(|config| config.write_timeout = SHORT_TIMEOUT)
        .await
        .client();
    let mut session = Session::open(&backend.store).await;
    session
        .must("begin; select 1 from fencegate.record for update")
        .await;
    client
        .put("a", "k", &token, "late")
        .await
        .problem(503, "store-busy");
    session.must("commit").await;
    // Writes of one record keep their order, so an earlier one would come before this one.
    eventually(CONDITION_TIMEOUT, async || {
        client
            .put("a", "k", &token, "")
            .header("if-none-match", "*")
            .await
            .status
            == 412
    })
    .await;
    assert_eq!(client.text("a", "k").await.as_deref(), Some("before"));
}

#[tokio::test]
async fn release_that_takes_too_long_can_be_repeated() {
    let backend = GatewayBackend::postgres().await;
    let client = backend
        .gateway_with(|config| config.write_timeout = SHORT_TIMEOUT)
        .await
        .client();
    let token = client.acquire("a").await;
    let mut session = Session::open(&backend.store).await;
    session
        .must("begin; select 1 from fencegate.current_token for update")
        .await;
    let problem = client.release("a", &token).await.problem(503, "outcome-unknown");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.ends_with("repeat the request, which is safe"), "{detail}");
    session.must("commit").await;
    eventually(CONDITION_TIMEOUT, async || {
        let response = client.release("a", &token).await;
        let is_released = response.status == 204;
        if !is_released {
            // The short timeout applies to this request, too.
            response.problem(503, "outcome-unknown");
        }
        is_released
    })
    .await;
    client.acquire("a").await;
}

#[tokio::test]
async fn resumption_keeps_to_the_request_timeout() {
    let backend = GatewayBackend::etcd().await;
    let token = backend.client().await.acquire("a").await.parse().unwrap();
    let opened = fencegate_gateway::open(&backend.store, backend.locks.as_deref());
    let (locks, _) = opened.await.unwrap();
    backend.etcd.as_ref().unwrap().stop();
    let fence = "a".parse().unwrap();
    let attempt = Attempt::exempt(RequestTimeout::new(SHORT_TIMEOUT));
    let resumption = locks.resume_with(&fence, &token, Duration::from_secs(5), &attempt);
    let error = resumption.await.unwrap_err().to_string();
    assert!(error.contains("within 0.3 s"), "{error}");
}

/// A lease whose request timed out is released.
#[tokio::test]
async fn requests_time_out_while_the_database_is_silent() {
    let mut backend = GatewayBackend::postgres().await;
    let direct = backend.client().await;
    let proxy;
    (proxy, backend.store) = backend.database_proxy().await;
    let gateway = backend.gateway_with(|config| {
        (config.lease_timeout, config.read_timeout) = (SHORT_TIMEOUT, SHORT_TIMEOUT);
        config.probe_timeout = SHORT_TIMEOUT;
    });
    let client = gateway.await.client();
    let token = client.acquire("a").await;
    proxy.pause();
    for (request, problem) in [
        (
            client.lease("b", json!({"ttl": "5m"})),
            "lock-service-unavailable",
        ),
        (client.renew("a", &token), "lock-service-unavailable"),
        (client.read("a", "k"), "store-unavailable"),
        (client.check("a", &token), "store-unavailable"),
    ] {
        request.await.problem(503, problem);
    }
    let health = client.get("/readyz").await.expect(503).json();
    assert!(health["store"]["problem"].is_string() && health["lock_service"]["problem"].is_string());
    proxy.resume();
    direct.lease("b", json!({"wait": 30})).await.expect(201);
}
