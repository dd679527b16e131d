//! Graceful shutdown: requests in progress finish, waiting ones are refused.

use serde_json::json;
use testkit::{
    eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
    gateway::{HttpResponse, record},
};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::in_process_gateway::{GatewayBackend, SHORT_TIMEOUT, sqlite_gateway};

on_every_store! {
    shutdown_finishes_writes_and_refuses_waiting_requests
}

async fn shutdown_finishes_writes_and_refuses_waiting_requests(backend: GatewayBackend) {
    let gateway = backend.gateway().await;
    let client = gateway.client();
    let token = client.acquire("a").await;
    let waiter = tokio::spawn(
        client
            .lease("a", json!({"ttl": "5m", "wait": "4m"}))
            .into_future(),
    );
    let mut slow = client.connect().await;
    let head = format!("PUT {} HTTP/1.1\r\nHost: localhost", record("a", "k"));
    let request = format!("{head}\r\nFencing-Token: {token}\r\nContent-Length: 10\r\n\r\nfirst");
    slow.write_all(request.as_bytes()).await.unwrap();
    // Both have arrived then.
    eventually(CONDITION_TIMEOUT, async || {
        let metrics = client.get("/metrics").await.text();
        metrics.contains("\nfencegate_lease_requests_waiting 1\n")
            && metrics.contains("\nfencegate_client_connections 3\n")
    })
    .await;
    tokio::time::sleep(SHORT_TIMEOUT).await;

    gateway.shutdown.cancel();
    in_time(waiter).await.unwrap().problem(503, "draining");
    eventually(CONDITION_TIMEOUT, async || {
        TcpStream::connect(("127.0.0.1", client.port())).await.is_err()
    })
    .await;
    assert!(!gateway.serving.is_finished());
    slow.write_all(b" last").await.unwrap();
    HttpResponse::read(slow).await.expect(201);
    gateway.ended().await;

    // The lease goes on, and the waiter has left the queue.
    let client = backend.client().await;
    assert_eq!(client.text("a", "k").await.as_deref(), Some("first last"));
    client.renew("a", &token).await.expect(200);
    client.release("a", &token).await.expect(204);
    client.lease("a", json!({"wait": "10s"})).await.expect(201);
}

#[tokio::test]
async fn gateway_serves_and_closes_connections_until_load_balancers_have_noticed() {
    let gateway = sqlite_gateway(|config| config.drain_notice = CONDITION_TIMEOUT * 2).await;
    let client = gateway.client();
    let token = client.acquire("a").await;
    assert_eq!(client.get("/readyz").await.expect(200).json()["status"], "ready");
    gateway.shutdown.cancel();
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/readyz").await.status == 503
    })
    .await;
    assert_eq!(client.get("/readyz").await.json()["status"], "draining");
    let table = "
        GET /livez                    -> 200
        POST b/lease                  -> 201
        PUT a/records/k | token: $a   -> 201
        PUT a/lease | token: $a       -> 200
        DELETE a/lease | token: $a    -> 204
    ";
    client.exchange([("a", &token)], table).await;
    assert_eq!(client.get("/livez").await.header("connection"), Some("close"));
}

/// A proxy can only repeat a request elsewhere if it could not connect.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn every_connection_that_the_closing_port_accepts_gets_a_response() {
    use std::time::Duration;

    let gateway = sqlite_gateway(|config| config.drain_notice = Duration::from_millis(300)).await;
    let address = ("127.0.0.1", gateway.port);
    let request_until_refused = async |delay| {
        while let Ok(mut connection) = TcpStream::connect(address).await {
            // So that connections without a request are open at any time.
            tokio::time::sleep(Duration::from_millis(delay)).await;
            let request = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
            connection.write_all(request).await.unwrap();
            HttpResponse::read(connection).await.expect(200);
        }
    };
    gateway.shutdown.cancel();
    let clients = futures::future::join_all([0, 0, 20, 30].map(request_until_refused));
    tokio::time::timeout(CONDITION_TIMEOUT, clients).await.unwrap();
    gateway.ended().await;
}

#[tokio::test]
async fn shutdown_has_a_timeout() {
    let gateway = sqlite_gateway(|config| config.drain_timeout = SHORT_TIMEOUT).await;
    let client = gateway.client();
    let mut slow = client.connect().await;
    let request = b"POST /v1/fences/a/lease HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n";
    slow.write_all(request).await.unwrap();
    client.get("/livez").await.expect(200);
    gateway.shutdown.cancel();
    gateway.ended().await;
}
