//! Tests of the core: leases, the rule that only the current token writes, and records, on real servers.
//!
//! With the features `postgres` and `sqlite` alone they need no other lock service:
//!
//!     cargo test --no-default-features --features postgres,sqlite --test core
//!
//! CONTRIBUTING.md lists the tests of each promise.

mod database;
mod defects;
mod guard;
mod jobs;
mod leases;
mod library;
mod rule;
mod store;
mod tables;

#[path = "../conformance/mod.rs"]
mod conformance;
#[path = "../fault_injection/mod.rs"]
mod fault_injection;
#[path = "../recovery/mod.rs"]
mod recovery;
#[path = "../support/mod.rs"]
mod support;
#[path = "../support/tests/mod.rs"]
mod support_tests;
