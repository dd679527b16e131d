//! The response of an error.

use axum::{
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse, Response},
};

use super::{ApiError, shorten, types::OUTCOME_UNKNOWN};
use crate::api::problem_details::{HolderInfo, ProblemDetails};

impl ApiError {
    /// Renders the response. `fence` is the fence in the path, and `headers` are those that the response
    /// already has.
    pub fn render(&self, fence: Option<&str>, request_id: Option<&str>, headers: HeaderMap) -> Response {
        let (parts, problem) = (&self.0, &self.0.problem);
        let details = ProblemDetails {
            problem_type: format!("urn:fencegate:problem:{}", problem.name),
            title: problem.title.into(),
            status: problem.status.as_u16(),
            detail: self.detail().into(),
            fence: parts
                .fence
                .as_deref()
                .or(fence)
                .map(|fence| shorten(fence).into()),
            presented: parts.presented.map(|number| number.to_string()),
            current: parts.current.map(|number| number.to_string()),
            holder: parts.holder.as_ref().map(HolderInfo::from),
            skip_reason: parts.skip_reason,
            blocked: parts.is_blocked.then_some(true),
            column: parts.violation.column.as_deref().map(|name| shorten(name).into()),
            constraint: parts.violation.constraint.clone(),
            sqlstate: parts.violation.sqlstate.clone(),
            line: parts.line,
            written: parts.written,
            failed: parts.failed.clone(),
            last_line: parts.last_line,
            may_still_commit: (problem.name == OUTCOME_UNKNOWN.name).then_some(!parts.is_over),
            retryable: problem.is_retryable,
            request_id: request_id.map(str::to_owned),
            #[cfg(feature = "client-base")]
            retry_after: None,
        };
        // Serializing plain fields cannot fail. If it did, the status would still be right.
        let body = serde_json::to_vec(&details).unwrap_or_default();
        let mut response = (problem.status, headers, body).into_response();
        let headers = response.headers_mut();
        headers.remove(header::CONTENT_LENGTH);
        let content_type = HeaderValue::from_static("application/problem+json");
        headers.insert(header::CONTENT_TYPE, content_type);
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some((name, value)) = &parts.header {
            headers.insert(name, HeaderValue::from_static(value));
        }
        if problem.is_retryable {
            // If the lock is held, tell the client to wait until it expires, but at most ten seconds.
            let expires_in = parts.holder.as_ref().and_then(|holder| holder.expires_in);
            let pause = parts.retry_after.or(expires_in).unwrap_or_default();
            let seconds = pause.as_secs_f64().ceil();
            headers.insert(header::RETRY_AFTER, (seconds.clamp(1.0, 10.0) as u64).into());
        }
        response
    }
}

/// Carries the error to the middleware, which renders it.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = self.0.problem.status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}
