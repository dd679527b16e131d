//! The headers with which PostgREST's clients choose a format or a schema. They are only checked.

use axum::http::{HeaderMap, header};
use fencegate::internal::handler::problem::{ApiError, types::*};

use crate::{http::Gateway, store::Served};

/// Prefixes of the rejected media types: CSV, and PostgREST's own formats, such as a single object instead of
/// a list. Any other type gets JSON.
const OTHER_FORMATS: [&str; 3] = [
    "text/csv",
    "application/vnd.pgrst.object",
    "application/vnd.pgrst.plan",
];
const JSON_FORMATS: [&str; 3] = ["application/json", "application/*", "*/*"];

/// Rejects an `Accept` that asks for one of PostgREST's other formats, unless it accepts plain JSON too.
fn refuse_other_formats(headers: &HeaderMap) -> Result<(), ApiError> {
    let accepts = |format: &&str| {
        let lines = headers
            .get_all(header::ACCEPT)
            .iter()
            .filter_map(|line| line.to_str().ok());
        let mut starts = lines
            .flat_map(|line| line.split(','))
            .filter_map(|range| range.trim().get(..format.len()));
        starts.any(|start| start.eq_ignore_ascii_case(format))
    };
    match OTHER_FORMATS.into_iter().find(accepts) {
        Some(format) if !JSON_FORMATS.iter().any(accepts) => {
            let detail = format!(
                "Accept: {format} is not supported: accept application/json. To get a single object, read the row \
                 by its key"
            );
            Err(ApiError::new(HEADER_MALFORMED, detail))
        }
        _ => Ok(()),
    }
}

/// Rejects a request whose profile header names another schema than that of the served table or function.
/// Also rejects a request that asks for one of `OTHER_FORMATS` and not for JSON.
pub async fn check_row_headers(
    gateway: &Gateway,
    headers: &HeaderMap,
    served: Served<'_>,
) -> Result<(), ApiError> {
    refuse_other_formats(headers)?;
    for name in ["content-profile", "accept-profile"] {
        for profile in headers.get_all(name) {
            let schema = gateway.read(gateway.store.outline(served)).await?.schema;
            if profile.as_bytes() != schema.as_bytes() {
                let detail = format!(
                    "the header {name} must name the schema of {}, which is {schema:?}. To use another schema, \
                     serve its table or function, and name that in the path",
                    served.name()
                );
                return Err(ApiError::new(HEADER_MALFORMED, detail));
            }
        }
    }
    Ok(())
}
