//! Fencing tokens in the header `Fencing-Token`, or its alias `X-Fencing-Token`.

use axum::http::{HeaderMap, HeaderName};

use super::problem::{ApiError, types::*};

/// The header that has the token in a request, and in the response to an acquisition or a renewal.
pub const FENCING_TOKEN: HeaderName = HeaderName::from_static("fencing-token");
const FENCING_TOKEN_ALIAS: HeaderName = HeaderName::from_static("x-fencing-token");

/// Returns the text of the header.
pub fn read_text(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let mut values = headers
        .get_all(FENCING_TOKEN)
        .iter()
        .chain(headers.get_all(FENCING_TOKEN_ALIAS));
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.any(|other| other != value) {
        return Err(ApiError::new(
            TOKEN_MALFORMED,
            "the request has two different tokens: send one",
        ));
    }
    let text = value.to_str();
    let text = text.map_err(|_| ApiError::new(TOKEN_MALFORMED, "the token is not ASCII text"))?;
    if ["", "null"].contains(&text) {
        let detail =
            "the token is empty: the lease request may have failed, perhaps because the lock is held";
        return Err(ApiError::new(TOKEN_MALFORMED, detail));
    }
    Ok(Some(text))
}

pub fn required<T>(token: Option<T>) -> Result<T, ApiError> {
    token.ok_or_else(|| {
        ApiError::new(
            TOKEN_REQUIRED,
            "send the token of the lease in the header Fencing-Token",
        )
    })
}
