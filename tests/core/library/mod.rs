//! The crate as a part of an application.

mod cancellation;
mod embedding;
mod module_order;
mod shared_crates;
