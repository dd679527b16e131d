//! The nonce that a proxy gives to an acquisition.
//!
//! A proxy retries an acquisition after a 503, although the first attempt may have got the lease. Without a
//! nonce, the retry would take that lease for another client's, and a job would be skipped that no client
//! runs. So the proxy sends the same random id with each attempt of a request.
//!
//! The id has a header of its own. A token can be computed from it, and `X-Request-Id` is logged.

use std::sync::Arc;

use axum::{
    extract::FromRequestParts,
    http::{HeaderName, request::Parts},
};
use fencegate::{
    AcquireOptions, FenceName, Nonce,
    internal::{
        handler::problem::{ApiError, types::HEADER_MALFORMED},
        lease::LeaseKind,
        runtime::{
            background_release::{self, UndoGuard},
            clock::Moment,
        },
    },
};

use super::Gateway;

const PROXY_NONCE: HeaderName = HeaderName::from_static("fencegate-nonce");

/// Extracts the header `Fencegate-Nonce`, if the request has one. A waiter must not keep its `HeaderMap`,
/// which would keep the connection's read buffer in use.
pub(super) struct ProxyNonce(pub(super) Option<Nonce>);

impl<S: Sync> FromRequestParts<S> for ProxyNonce {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let Some(value) = parts.headers.get(PROXY_NONCE) else {
            return Ok(Self(None));
        };
        let nonce = value.to_str().ok().and_then(|text| text.parse().ok());
        nonce.map(Some).map(Self).ok_or_else(|| {
            let detail = "the header Fencegate-Nonce must have 32 hexadecimal digits in lower case: correct \
                the proxy that sets it";
            ApiError::new(HEADER_MALFORMED, detail)
        })
    }
}

/// Returns a guard that releases whatever the acquisition has got. Disarm it once the request has a response.
///
/// An acquisition with a nonce leaves this cleanup to its caller. But the client does not know the proxy's
/// nonce, and the proxy does not retry a request whose client has disconnected.
pub(super) fn undo_on_disconnect(
    gateway: Arc<Gateway>,
    fence: FenceName,
    kind: LeaseKind,
    options: AcquireOptions,
) -> UndoGuard<impl Future<Output = ()> + Send> {
    UndoGuard::new(async move {
        // Box the large future, so that a waiting request needs no memory for it.
        let undo = || Box::pin(gateway.locks.undo_acquisition(&fence, kind, &options));
        background_release::retry_until(&fence, Moment::now() + options.ttl, undo).await;
    })
}
