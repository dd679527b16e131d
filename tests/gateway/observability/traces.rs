//! Traces, sent to a collector by the OpenTelemetry protocol.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use serde_json::json;
use testkit::{eventually, eventually::CONDITION_TIMEOUT, gateway::Program, ports::Port};
use tokio::net::TcpListener;

use crate::in_process_gateway::GatewayBackend;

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
    (serve_routes(routes).await, received)
}

/// Starts a server, and returns its URL.
async fn serve_routes(routes: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, routes).await });
    url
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
    // In protobuf: the name, a value of three bytes, the tag of an integer, and 201.
    let status = b"http.response.status_code\x12\x03\x18\xc9\x01";
    assert!(contains(&received, status), "the status is not a number");
    assert!(!process.log().contains("trace export"), "{}", process.log());
    let secret = token.split_once('-').unwrap().1;
    for secret in [nonce, secret, "body-in-confidence", "the-key", &backend.store] {
        assert!(!contains(&received, secret.as_bytes()), "{secret}");
    }
}

#[tokio::test]
async fn failed_exports_are_logged_once_and_without_secrets() {
    const REJECTED_EXPORTS: usize = 3;
    /// Quotes the credential in its response, as some collectors do.
    async fn receive(
        State(exports): State<Arc<AtomicUsize>>,
        headers: HeaderMap,
        _: Bytes,
    ) -> (StatusCode, String) {
        if exports.fetch_add(1, Ordering::Relaxed) < REJECTED_EXPORTS {
            (
                StatusCode::UNAUTHORIZED,
                format!("{:?}", headers.get("x-api-key")),
            )
        } else {
            (StatusCode::OK, String::new())
        }
    }
    let routes = Router::new().route("/v1/traces", post(receive));
    let url = serve_routes(routes.with_state(Arc::new(AtomicUsize::new(0)))).await;
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--store=sqlite:store.db"]);
    command
        .env("FENCEGATE_LOG", "debug")
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", url.replace("//", "//me:hunter2@"))
        .env("OTEL_EXPORTER_OTLP_HEADERS", "x-api-key=key-in-confidence")
        .env("OTEL_BSP_SCHEDULE_DELAY", "50");
    let (mut process, client) = program.serve(command).await;
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/v1/fences").await.expect(200);
        process.log().contains("trace export works again")
    })
    .await;
    client.get("/v1/fences").await.expect(200);
    process.terminate().await;
    let log = process.log();
    for message in [
        "trace export failed",
        "status code: 401",
        "trace export works again",
    ] {
        assert_eq!(log.matches(message).count(), 1, "{message}: {log}");
    }
    for secret in ["hunter2", "key-in-confidence"] {
        assert!(!log.contains(secret), "{log}");
    }
}

#[tokio::test]
async fn collector_that_is_down_is_logged() {
    let unused = Port::reserve();
    let url = format!("http://me:hunter2@127.0.0.1:{}", unused.number());
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--store=sqlite:store.db"]);
    command
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", url)
        .env("OTEL_BSP_SCHEDULE_DELAY", "50");
    let (process, client) = program.serve(command).await;
    client.get("/v1/fences").await.expect(200);
    eventually(CONDITION_TIMEOUT, async || {
        process.log().contains("trace export failed")
    })
    .await;
    assert!(!process.log().contains("hunter2"), "{}", process.log());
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
