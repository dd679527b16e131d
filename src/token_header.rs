//! Fencing tokens in the header `Fencing-Token`, or its alias `X-Fencing-Token`.

use axum::{
    extract::{FromRequestParts, OptionalFromRequestParts},
    http::{HeaderMap, HeaderName, request::Parts},
};

use crate::{
    problem::{ApiError, types::*},
    token::{Token, TokenError},
};

/// The header that has the token in a request, and in the response to an acquisition or a renewal.
pub const FENCING_TOKEN: HeaderName = HeaderName::from_static("fencing-token");
const FENCING_TOKEN_ALIAS: HeaderName = HeaderName::from_static("x-fencing-token");

/// The token of a request.
#[derive(Clone)]
pub enum FencingToken {
    /// The whole token of a lease.
    Lease(Token),
    /// The number of an external lock.
    External(i64),
}

/// The token of a lease. The number of an external lock is refused.
pub struct LeaseToken(pub Token);

impl FencingToken {
    /// Parses a whole token or a number.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        match text.parse() {
            Ok(token) => Ok(Self::Lease(token)),
            Err(TokenError::NumberOnly(number)) => Ok(Self::External(number)),
            Err(error) => Err(error),
        }
    }
}

/// Reads the token of a request. A header that cannot be read is an error, never a missing token.
pub fn read(headers: &HeaderMap) -> Result<Option<FencingToken>, ApiError> {
    Ok(read_text(headers)?.map(FencingToken::parse).transpose()?)
}

/// Returns the text of the header.
pub(crate) fn read_text(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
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

pub(crate) fn required<T>(token: Option<T>) -> Result<T, ApiError> {
    token.ok_or_else(|| {
        ApiError::new(
            TOKEN_REQUIRED,
            "send the token of the lease in the header Fencing-Token",
        )
    })
}

impl<S: Sync> FromRequestParts<S> for FencingToken {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        required(read(&parts.headers)?)
    }
}

impl<S: Sync> OptionalFromRequestParts<S> for FencingToken {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Option<Self>, ApiError> {
        read(&parts.headers)
    }
}

impl<S: Sync> FromRequestParts<S> for LeaseToken {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        match required(read(&parts.headers)?)? {
            FencingToken::Lease(token) => Ok(Self(token)),
            FencingToken::External(number) => Err(TokenError::NumberOnly(number).into()),
        }
    }
}
