//! Traces, sent to a collector by the OpenTelemetry protocol.

use std::sync::{Arc, Mutex};

use axum::{Router, body::Bytes, extract::State, routing::post};
use serde_json::json;
use tokio::net::TcpListener;

use crate::{
    in_process_gateway::GatewayBackend,
    support::{eventually, eventually::CONDITION_TIMEOUT, gateway::Program},
};

/// The bodies that a collector received, in protobuf.
type ReceivedSpans = Arc<Mutex<Vec<Bytes>>>;

async fn start_collector() -> (String, ReceivedSpans) {
    async fn receive(State(received): State<ReceivedSpans>, body: Bytes) {
        received.lock().unwrap().push(body);
    }
    let received = ReceivedSpans::default();
    let routes = Router::new()
        .route("/v1/traces", post(receive))
        .with_state(received.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, routes).await });
    (url, received)
}

fn contains(received: &ReceivedSpans, bytes: &[u8]) -> bool {
    let received = received.lock().unwrap();
    received
        .iter()
        .any(|body| body.windows(bytes.len()).any(|window| window == bytes))
}

#[tokio::test]
async fn request_is_a_span_of_its_clients_trace() {
    const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let backend = GatewayBackend::postgres().await;
    let program = Program::new();
    let (url, received) = start_collector().await;
    let mut command = program.command(&[
        "serve",
        "--listen=127.0.0.1:0",
        "--migrate",
        "--store",
        &backend.store,
    ]);
    command
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", &url)
        .env("OTEL_BSP_SCHEDULE_DELAY", "100");
    let (mut process, client) = program.serve(command).await;
    let nonce = "9f86d081884c7d659a2feaa0c55ad015";
    let token = client
        .lease("f", json!({"nonce": nonce}))
        .await
        .expect(201)
        .token();
    let put = client.put("f", "the-key", &token, "body-in-confidence");
    put.header("traceparent", format!("00-{TRACE_ID}-00f067aa0ba902b7-01"))
        .await
        .expect(201);
    eventually(CONDITION_TIMEOUT, async || {
        contains(&received, b"PUT /v1/fences/{fence}/records/{*key}")
    })
    .await;
    assert!(
        contains(&received, &hex::decode(TRACE_ID).unwrap()),
        "the client's trace does not go on"
    );
    // The rest is sent when the gateway ends.
    process.terminate().await;
    for name in ["fencegate", "POST /v1/fences/{fence}/lease", "acquire", "batch"] {
        assert!(contains(&received, name.as_bytes()), "{name}");
    }
    let secret = token.split_once('-').unwrap().1;
    for secret in [nonce, secret, "body-in-confidence", "the-key", &backend.store] {
        assert!(!contains(&received, secret.as_bytes()), "{secret}");
    }
}

#[tokio::test]
async fn standard_variables_switch_traces_off() {
    let backend = GatewayBackend::sqlite().await;
    let program = Program::new();
    for (off, is_traced) in [
        (("OTEL_SDK_DISABLED", "True"), false),
        (("OTEL_TRACES_EXPORTER", "none"), false),
        (("OTEL_TRACES_EXPORTER", "otlp"), true),
    ] {
        let (url, received) = start_collector().await;
        let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--store", &backend.store]);
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", &url).env(off.0, off.1);
        let (mut process, client) = program.serve(command).await;
        client.get("/v1/fences").await.expect(200);
        // It sends the last spans when it ends.
        process.terminate().await;
        assert_eq!(!received.lock().unwrap().is_empty(), is_traced, "{off:?}");
    }
}
