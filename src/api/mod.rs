//! The types of the HTTP API, which the gateway shares with its client.

#[cfg(feature = "client-base")]
pub(crate) mod bodies;
pub(crate) mod problem_details;
#[cfg(feature = "client-base")]
pub(crate) mod store_types;
#[cfg(feature = "axum")]
pub(crate) mod violation;
