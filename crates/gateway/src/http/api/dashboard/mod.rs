//! The dashboard: a single page that loads nothing from other servers.

use std::sync::LazyLock;

use axum::{
    http::{HeaderName, header},
    response::{IntoResponse, Response},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use sha2::{Digest, Sha256};

use crate::http::openapi::responses;

const STYLE: &str = concat!(include_str!("page.css"), include_str!("overview.css"));
/// The files share one scope. `page.js` comes last, because it starts the page.
const SCRIPT: &str = concat!(
    "'use strict';\n",
    include_str!("elements.js"),
    include_str!("update.js"),
    include_str!("text.js"),
    include_str!("requests.js"),
    include_str!("sign-in.js"),
    include_str!("servers.js"),
    include_str!("jobs.js"),
    include_str!("holders.js"),
    include_str!("troubles.js"),
    include_str!("tables.js"),
    include_str!("served.js"),
    include_str!("overview.js"),
    include_str!("place.js"),
    include_str!("scheduled-times.js"),
    include_str!("timeline.js"),
    include_str!("force-release.js"),
    include_str!("events.js"),
    include_str!("fence.js"),
    include_str!("page.js"),
);

static PAGE: LazyLock<String> =
    LazyLock::new(|| format!(include_str!("page.html"), style = STYLE, script = SCRIPT));

/// Allows the page's own script and style by their hashes, and nothing else: no text from a record or a fence
/// can run.
static CONTENT_SECURITY_POLICY: LazyLock<String> = LazyLock::new(|| {
    let (script, style) = (hash(SCRIPT), hash(STYLE));
    format!(
        "default-src 'none'; script-src '{script}'; style-src '{style}'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'"
    )
});

fn hash(text: &str) -> String {
    format!("sha256-{}", BASE64_STANDARD.encode(Sha256::digest(text)))
}

/// The dashboard: servers, jobs, holders, refused writes, timelines
#[utoipa::path(
    get, path = "/", operation_id = "dashboard", tag = "monitoring",
    responses((status = 200, description = "A page", body = String, content_type = "text/html"), responses::Dashboard),
)]
pub(super) async fn show() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY.as_str()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            "same-origin",
        ),
    ];
    (headers, PAGE.as_str()).into_response()
}
