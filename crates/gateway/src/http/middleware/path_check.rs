//! Rejects a request whose path a proxy has changed.
//!
//! Many proxies merge slashes, or decode `%2F` and resolve the dot segments that this reveals. A write to
//! the key `a//b` would then change `a/b`. The changed path is a valid one, so the gateway can notice this
//! only if the client repeats its path in a header.

use axum::extract::Request;
use fencegate::internal::{
    api::bodies::SENT_PATH,
    handler::problem::{ApiError, types::PATH_CHANGED},
};
use percent_encoding::percent_decode;

pub(super) fn check(request: &Request) -> Result<(), ApiError> {
    let Some(sent) = request.headers().get(SENT_PATH) else {
        return Ok(());
    };
    if segments(sent.as_bytes()).eq(segments(request.uri().path().as_bytes())) {
        return Ok(());
    }
    let detail = "the path differs from the one that the client has sent, so the request could reach another \
        key, and was not executed. A proxy may have merged slashes or decoded %2F: let it pass the path on \
        unchanged, as in docs/operations/gateway.md, \"Behind a proxy\"";
    Err(ApiError::new(PATH_CHANGED, detail))
}

/// Decodes each segment, because a proxy may encode the same name in another way.
fn segments(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    path.split(|byte| *byte == b'/')
        .map(|segment| percent_decode(segment).collect())
}
