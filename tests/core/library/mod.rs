//! The crate as a part of an application.

mod cancellation;
mod connection_limits;
mod embedding;
mod module_order;
mod shared_crates;
