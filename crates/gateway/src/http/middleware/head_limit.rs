//! The limit on a request's headers over HTTP/1. hyper applies it only to headers that are still incomplete,
//! so one large read can take nearly twice as much past it.

use axum::{
    extract::Request,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};

/// Returns the response to a request whose headers are longer than `max_head`.
pub(super) fn reject(request: &Request, max_head: u32) -> Option<Response> {
    let headers = request.headers().iter();
    let length: usize = headers
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
    (length > max_head as usize).then(|| (status, [(header::CONNECTION, "close")]).into_response())
}
