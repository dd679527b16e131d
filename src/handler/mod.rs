//! Tokens in requests, and error responses, for the gateway and for an application's own axum service.

pub(crate) mod caller_token;
pub(crate) mod problem;
pub(crate) mod token_header;
