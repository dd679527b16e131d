//! The gateway of fencegate: an HTTP service for leases, and for records and rows that refuse stale writers.
//!
//! This crate is a part of the program `fencegate`, and any release may change its API. Applications use the
//! crate `fencegate`.
//!
//! A request passes [`http`], which calls a [`store::Store`]. In Postgres, `records` or `rows` builds its
//! statements, and `session` runs them. `model` has the types that these layers exchange.

#![forbid(unsafe_code)]
#![warn(clippy::match_bool)]

pub mod http;
mod model;
pub mod overview;
mod records;
mod rows;
mod session;
pub mod store;

pub use self::store::connect::{open, open_sources};
