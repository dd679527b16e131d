//! Trace spans of requests, and the W3C header `traceparent`.
//!
//! Spans have the level debug, so they cost nothing unless a subscriber wants them. With the feature `otel`
//! they can be exported, and the span of a request is a child of the client's span.

use axum::http::HeaderMap;
use fencegate::{SPAN_TARGET, internal::handler::problem::ApiError};
use tracing::{Span, field::Empty};

use super::access_log::AccessLogEntry;

/// Creates the span of a request.
pub(super) fn request_span(entry: &AccessLogEntry, headers: &HeaderMap) -> Span {
    let span = tracing::debug_span!(
        target: SPAN_TARGET,
        "request",
        otel.name = Empty,
        otel.kind = "server",
        otel.status_code = Empty,
        http.request.method = %entry.method,
        http.route = entry.route(),
        http.response.status_code = Empty,
        request_id = entry.request_id,
        fence = entry.fence(),
        problem = Empty,
    );
    if !span.is_disabled() {
        span.record("otel.name", format!("{} {}", entry.method, entry.route()));
        set_parent(&span, headers);
    }
    span
}

/// Adds the response to the span.
pub(super) fn record_response(span: &Span, status: u16, error: Option<&ApiError>) {
    if span.is_disabled() {
        return;
    }
    // An unsigned number would be exported as a string.
    span.record("http.response.status_code", i64::from(status));
    if let Some(error) = error {
        span.record("problem", error.problem().name);
    }
    if status >= 500 {
        span.record("otel.status_code", "ERROR");
    }
}

#[cfg(feature = "otel")]
fn set_parent(span: &Span, headers: &HeaderMap) {
    use opentelemetry::propagation::TextMapPropagator;
    use opentelemetry_http::HeaderExtractor;
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use tracing_opentelemetry::OpenTelemetrySpanExt;

    let parent = TraceContextPropagator::new().extract(&HeaderExtractor(headers));
    // Fails if the program has no OpenTelemetry layer, which then needs no parent.
    let _ = span.set_parent(parent);
}

#[cfg(not(feature = "otel"))]
fn set_parent(_: &Span, _: &HeaderMap) {}

/// Returns the id of the client's trace, for the access log; `None` if the header is invalid.
pub(super) fn trace_id(headers: &HeaderMap) -> Option<String> {
    let fields: Vec<_> = headers.get("traceparent")?.to_str().ok()?.split('-').collect();
    let [version, trace_id, parent_id, flags, later @ ..] = &fields[..] else {
        return None;
    };
    let is_hex = |field: &str, length| {
        field.len() == length
            && field
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    let is_id = |field: &str, length| is_hex(field, length) && field.bytes().any(|byte| byte != b'0');
    // Later versions may have more fields. There is no version ff.
    let is_version = is_hex(version, 2) && *version != "ff" && (*version != "00" || later.is_empty());
    let is_valid = is_version && is_id(trace_id, 32) && is_id(parent_id, 16) && is_hex(flags, 2);
    is_valid.then(|| (*trace_id).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_traceparents_name_no_trace() {
        const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
        let trace_id = |text: &str| {
            let headers = HeaderMap::from_iter([("traceparent".parse().unwrap(), text.parse().unwrap())]);
            super::trace_id(&headers)
        };
        for valid in ["00-T-00f067aa0ba902b7-01", "cc-T-00f067aa0ba902b7-01-later"] {
            assert_eq!(
                trace_id(&valid.replace('T', TRACE)).as_deref(),
                Some(TRACE),
                "{valid}"
            );
        }
        let zeros = "0".repeat(32);
        for (invalid, trace) in [
            ("00-T-00f067aa0ba902b7-01", zeros.as_str()),
            ("00-T-00f067aa0ba902b7-01", &TRACE.to_uppercase()),
            ("00-T-0000000000000000-01", TRACE),
            ("ff-T-00f067aa0ba902b7-01", TRACE),
            ("00-T-00f067aa0ba902b7-01-later", TRACE),
            ("00-T-00f067aa0ba902b7", TRACE),
            ("T", TRACE),
        ] {
            assert_eq!(trace_id(&invalid.replace('T', trace)), None, "{invalid}");
        }
    }
}
