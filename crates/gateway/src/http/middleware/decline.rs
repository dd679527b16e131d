//! Lets a proxy without health checks, such as nginx, leave a gateway that cannot reach its database.
//!
//! A proxy must not resend a write after a 503, which may be `outcome-unknown`. So a proxy that has another
//! gateway to try asks for a status of its own, which always means that the request has not begun.

use axum::{
    extract::Request,
    http::{HeaderName, StatusCode},
    response::{IntoResponse, Response},
};

use crate::http::{Gateway, extract::discard};

const MAY_DECLINE: HeaderName = HeaderName::from_static("fencegate-may-decline");

pub(super) fn is_wanted(gateway: &Gateway, request: &Request) -> bool {
    request.headers().contains_key(MAY_DECLINE) && gateway.health.is_database_down()
}

pub(super) async fn respond(request: Request) -> Response {
    // A proxy that is still sending would see a broken connection, and could not resend the request.
    discard(request.into_body().into_data_stream(), usize::MAX).await;
    let reason = "the database fails this gateway's health check: send the request to another gateway\n";
    // nginx can resend after a 429, and the gateway has no other use for that status.
    (StatusCode::TOO_MANY_REQUESTS, reason).into_response()
}
