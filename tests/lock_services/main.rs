//! Tests of each lock service by itself, on real servers, and with other programs that take the same locks.
//!
//! `tests/core/conformance` has the tests that every service has to pass. `tests/core` runs them.

mod certificates;
mod etcd;
mod interop;
mod redis;
mod redlock;
mod slow_servers;
mod two_databases;
mod zookeeper;
