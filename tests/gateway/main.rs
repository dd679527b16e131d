//! Tests of the gateway over real HTTP, with real databases and lock services behind it, and of its client.
//!
//! Most gateways run in the test's process. `operations::serve`, `security::tls` and `overload` start the
//! program.
//! Every response is compared with docs/openapi.json. [`testkit::gateway::HttpClient::exchange`] explains the tables of requests
//! and answers.

#[macro_use]
mod in_process_gateway;

mod leases;
mod observability;
mod operations;
mod overload;
mod protocol;
mod read_counts;
mod records;
mod rows;
mod security;
mod typed_client;

#[path = "../../fuzz/src/lib.rs"]
mod properties;
