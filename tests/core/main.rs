//! Tests of the core: leases, and the rule that only the current token writes, on real servers.
//!
//! tests/README.md lists the tests of each promise.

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
mod support_tests;
mod tables;
