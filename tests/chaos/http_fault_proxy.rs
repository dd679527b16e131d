//! An HTTP proxy between clients and a gateway. It delays, repeats, reorders and drops requests, and drops responses.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{Method, StatusCode},
    response::{IntoResponse, Response},
};
use testkit::random::Random;
use tokio::{net::TcpListener, task::JoinHandle};

const MAX_BODY_BYTES: usize = 1 << 20;
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(20);

/// The faults that each request may meet, with their probability in percent.
#[derive(Debug, Clone, Copy, Default)]
pub struct HttpFaults {
    /// Each request is delayed by a random time up to this, so that requests overtake each other.
    pub max_delay: Duration,
    /// The request is sent again after `max_repeat_delay` at most, if the API allows a client to repeat it.
    pub repeated: u64,
    /// The client gets an error at once, and the request is sent after `max_repeat_delay` at most.
    pub sent_late: u64,
    pub max_repeat_delay: Duration,
    pub response_dropped: u64,
    pub request_dropped: u64,
}

pub struct HttpFaultProxy {
    pub url: String,
    state: Arc<ProxyState>,
    server: JoinHandle<()>,
}

struct ProxyState {
    upstream: String,
    http: reqwest::Client,
    faults: Mutex<(HttpFaults, Random)>,
}

impl HttpFaultProxy {
    /// Starts a proxy to the gateway on this port, which need not be up yet.
    pub async fn start(port: u16) -> Self {
        // Another HTTP client of this process may have installed it already.
        fencegate::internal::net::tls_provider::install_ring();
        let state = Arc::new(ProxyState {
            upstream: format!("http://127.0.0.1:{port}"),
            http: reqwest::Client::builder().no_proxy().build().unwrap(),
            faults: Mutex::new((HttpFaults::default(), Random::new(0))),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let router = Router::new().fallback(forward).with_state(state.clone());
        let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { url, state, server }
    }

    pub fn set_faults(&self, faults: HttpFaults, seed: u64) {
        *self.state.faults.lock().unwrap() = (faults, Random::new(seed));
    }
}

impl Drop for HttpFaultProxy {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn forward(State(proxy): State<Arc<ProxyState>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let Ok(bytes) = to_bytes(body, MAX_BODY_BYTES).await else {
        return bad_gateway();
    };
    let (delay, repeat_delay, is_repeated, is_sent_late, drops_response, drops_request) = {
        let (faults, random) = &mut *proxy.faults.lock().unwrap();
        (
            random.millis(0, faults.max_delay.as_millis() as u64),
            random.millis(0, faults.max_repeat_delay.as_millis() as u64),
            random.percent(faults.repeated),
            random.percent(faults.sent_late),
            random.percent(faults.response_dropped),
            random.percent(faults.request_dropped),
        )
    };
    tokio::time::sleep(delay).await;
    if drops_request {
        return bad_gateway();
    }
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
    let mut headers = head.headers.clone();
    for name in ["host", "content-length", "connection", "transfer-encoding"] {
        headers.remove(name);
    }
    // Lease requests carry a nonce or a token, and reads change nothing.
    let is_repeatable =
        headers.contains_key("idempotency-key") || head.method == Method::GET || path.ends_with("/lease");
    let request = proxy
        .http
        .request(head.method, format!("{}{path}", proxy.upstream))
        .headers(headers)
        .timeout(GATEWAY_TIMEOUT)
        .body(bytes);
    if is_sent_late || is_repeated && is_repeatable {
        let request = request.try_clone().unwrap();
        tokio::spawn(async move {
            tokio::time::sleep(repeat_delay).await;
            let _ = request.send().await;
        });
    }
    if is_sent_late {
        return bad_gateway();
    }
    // In a separate task, so that the request is sent even if the client disconnects.
    let response = tokio::spawn(async move {
        let response = request.send().await?;
        let (status, headers) = (response.status(), response.headers().clone());
        response.bytes().await.map(|bytes| (status, headers, bytes))
    });
    match response.await.unwrap() {
        Ok((status, mut headers, bytes)) if !drops_response => {
            headers.remove("transfer-encoding");
            headers.remove("content-length");
            (status, headers, Body::from(bytes)).into_response()
        }
        _ => bad_gateway(),
    }
}

/// The response of a proxy that does not know whether the gateway handled the request.
fn bad_gateway() -> Response {
    (StatusCode::BAD_GATEWAY, "the response is lost").into_response()
}
