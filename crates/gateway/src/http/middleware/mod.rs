//! Middleware around every route: request id, access log, trace span, and the rendering of errors and panics.

pub(super) mod access_log;
mod authentication;
mod connection_close;
mod decline;
mod head_limit;
pub(super) mod origin_check;
mod path_check;
mod trace_context;
mod unread_body;
pub(super) mod write_timeout;

use std::{any::Any, panic::AssertUnwindSafe, sync::Arc};

use axum::{
    extract::{MatchedPath, Request, State},
    http::{HeaderValue, Version},
    middleware::Next,
    response::{IntoResponse, Response},
};
use fencegate::internal::handler::problem::ApiError;
use futures::FutureExt;
use tracing::Instrument;

use super::{Gateway, api::is_probe, auth::Principal, extract::count_response};
use access_log::REQUEST_ID;
use authentication::authenticate;

/// Runs a request. All steps are in one middleware, because each additional one would cost every request a
/// dozen allocations.
pub(super) async fn handle(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Response {
    let connection = write_timeout::http2_connection(&request);
    let trace_id = trace_context::trace_id(request.headers());
    let mut entry = gateway.access_log.begin(&request, trace_id);
    let span = trace_context::request_span(&entry, request.headers());
    let is_http1 = request.version() < Version::HTTP_2;
    let body_abandoned = unread_body::watch(&mut request);
    let answer = answer(&gateway, request, next, &mut entry.client).instrument(span.clone());
    let answered = AssertUnwindSafe(answer).catch_unwind().await;
    let mut response = answered.unwrap_or_else(answer_panic);
    entry.body_fences = response.extensions_mut().remove();
    let error = response.extensions_mut().remove::<ApiError>();
    if let Some(error) = &error {
        let headers = std::mem::take(response.headers_mut());
        response = error.render(entry.fence(), Some(&entry.request_id), headers);
    }
    if let Ok(id) = HeaderValue::from_str(&entry.request_id) {
        response.headers_mut().insert(REQUEST_ID, id);
    }
    let problem = error.as_ref().map(ApiError::problem);
    if (is_http1 && gateway.draining.is_cancelled())
        || problem.is_some_and(connection_close::may_be_local)
        || body_abandoned.is_some_and(|abandoned| abandoned.is_set())
    {
        connection_close::announce(&mut response, connection.as_ref());
    }
    let status = response.status().as_u16();
    trace_context::record_response(&span, status, error.as_ref());
    entry.end(status, error.as_ref());
    match connection {
        Some(connection) => write_timeout::limit_response(response, connection, gateway.config.stall_timeout),
        None => response,
    }
}

/// Authenticates the client, and calls the handler.
async fn answer(
    gateway: &Gateway,
    mut request: Request,
    next: Next,
    client: &mut Option<Principal>,
) -> Response {
    if let Some(response) = head_limit::reject(&request, gateway.config.max_head) {
        return response;
    }
    match authenticate(gateway, &mut request) {
        Ok(principal) => *client = Some(principal),
        Err(error) => return error.into_response(),
    }
    if let Err(error) = path_check::check(&request) {
        return error.into_response();
    }
    if decline::is_wanted(gateway, &request) {
        return decline::respond(request).await;
    }
    let route = request.extensions().get::<MatchedPath>();
    let is_counted = request.method().is_safe() && !route.is_some_and(|route| is_probe(route.as_str()));
    let response = next.run(request).await;
    if is_counted {
        count_response(gateway, response).await.into_response()
    } else {
        response
    }
}

/// Converts a panic into the response for an internal error.
fn answer_panic(panic: Box<dyn Any + Send>) -> Response {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    ApiError::internal(format!("panic: {}", text.unwrap_or_default())).into_response()
}

#[cfg(test)]
mod tests {
    use axum::{Router, middleware, routing::get};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;
    use crate::http::Config;

    #[tokio::test]
    async fn panics_are_internal_errors() {
        async fn panicking() -> &'static str {
            panic!("a secret")
        }
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", folder.path().join("store.db").display());
        let (locks, store) = crate::open(&url, None).await.unwrap();
        let gateway = Arc::new(Gateway::new(locks, store, Config::default(), true));
        let router = Router::new()
            .route("/", get(panicking))
            .layer(middleware::from_fn_with_state(gateway, handle));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(async move { axum::serve(listener, router).await });
        let request = b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 500 "), "{response}");
        assert!(
            response.contains("urn:fencegate:problem:internal") && response.contains("x-request-id: "),
            "{response}"
        );
        assert!(!response.contains("secret"), "{response}");
    }
}
