//! Tests of the core: leases, the rule that only the current token writes, and records, on real servers.
//!
//! With the features `postgres` and `sqlite` alone they need no other lock service:
//!
//!     cargo test --no-default-features --features postgres,sqlite,store --test core
//!
//! CONTRIBUTING.md lists the tests of each promise.

mod conformance;
mod database;
mod defects;
mod fault_injection;
mod guard;
mod jobs;
mod leases;
mod library;
mod recovery;
mod rule;
mod store;
mod tables;

#[path = "../support/mod.rs"]
mod support;
#[path = "../support/tests/mod.rs"]
mod support_tests;
