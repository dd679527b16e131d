//! Closing a client's connection after a response.

use axum::{
    http::{HeaderValue, header},
    response::Response,
};
use axum_server::ConnectionShutdown;
use fencegate::internal::handler::problem::{ProblemType, types::*};

/// Returns whether another gateway may not have this problem. Behind a balancer of TCP connections, such as
/// a Kubernetes Service, a retry reaches that gateway only on a new connection.
pub(super) fn may_be_local(problem: &ProblemType) -> bool {
    let local = [
        LOCK_SERVICE_UNAVAILABLE,
        STORE_UNAVAILABLE,
        OUTCOME_UNKNOWN,
        NOT_READY,
        TOO_MANY_WAITING,
    ];
    local.iter().any(|each| each.name == problem.name)
}

/// Tells the client to send no further request on this connection. Requests in progress go on.
pub(super) fn announce(response: &mut Response, http2_connection: Option<&ConnectionShutdown>) {
    if let Some(connection) = http2_connection {
        connection.graceful_shutdown();
    } else {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
}
