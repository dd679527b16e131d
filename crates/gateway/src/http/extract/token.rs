//! The token of a request to the gateway.

use axum::{
    extract::{FromRequestParts, OptionalFromRequestParts},
    http::{HeaderMap, request::Parts},
};
use fencegate::{
    Token, TokenError,
    internal::handler::{
        problem::ApiError,
        token_header::{read_text, required},
    },
};

pub use fencegate::internal::handler::token_header::FENCING_TOKEN;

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
