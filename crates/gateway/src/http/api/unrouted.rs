//! Errors for requests that match no route. They name the right path after a common mistake.

use axum::http::{Method, Uri};
use fencegate::internal::handler::problem::{ApiError, types::METHOD_NOT_ALLOWED};

use crate::http::extract::{path, route_not_found};

pub(super) async fn unknown_path(uri: Uri) -> ApiError {
    let error = route_not_found();
    if may_have_slash_in_fence(uri.path()) {
        error.append(
            "If the fence's name has a slash, use another separator, as in /v1/fences/invoices:2026-11/lease",
        )
    } else if uri.path().ends_with('/') {
        error.append("Remove the slash at the end of the path")
    } else {
        error
    }
}

/// Returns whether the path would be a route if its first segments were the name of one fence.
fn may_have_slash_in_fence(path: &str) -> bool {
    let Some(rest) = path.strip_prefix(path::FENCES_PREFIX) else {
        return false;
    };
    let segments: Vec<_> = rest.split('/').collect();
    (2..segments.len()).any(|length| {
        let (name, route) = segments.split_at(length);
        !name.contains(&"") && is_route_below_fence(route)
    })
}

fn is_route_below_fence(segments: &[&str]) -> bool {
    match segments {
        ["check" | "history" | "lease" | "records" | "share" | "times"] => true,
        ["functions", name] | ["records" | "tables", name, ..] => !name.is_empty(),
        _ => false,
    }
}

pub(super) async fn unknown_method(method: Method, uri: Uri) -> ApiError {
    let writes_row = [Method::PUT, Method::PATCH, Method::DELETE].contains(&method);
    let detail = if writes_row && path::row(uri.path()).is_ok_and(|row| row.key.is_none()) {
        format!(
            "{method} needs the row's key in the path, and not in a filter: send it to \
             /v1/fences/FENCE/tables/TABLE/KEY"
        )
    } else {
        "this method is not allowed here: `curl -i` shows the allowed ones in the header Allow".into()
    };
    ApiError::new(METHOD_NOT_ALLOWED, detail)
}
