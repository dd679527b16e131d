//! Tests of the gateway over real HTTP, with real databases and lock services behind it, and of its client.
//!
//! Most gateways run in the test's process. `serve`, `tls` and `overload` start the program.
//! Every response is compared with docs/openapi.json. [`support::gateway::HttpClient::exchange`] explains the tables of requests
//! and answers.

#[macro_use]
mod in_process_gateway;

mod advertised_url;
mod api_key_hashes;
mod authentication;
mod body_and_header_limits;
mod bulk_writes;
mod caller_token;
mod certificate_names;
mod clients_file;
mod dashboard;
mod events;
mod external_locks;
mod fuzz_seeds;
mod history;
mod http_protocol;
mod idempotency;
mod jwt;
mod lasting_faults;
mod leases;
mod load_balancer;
mod managed_database;
mod merge_patches;
mod metric_definitions;
mod metrics;
mod monitoring;
mod names_in_paths;
mod openapi;
mod origin_check;
mod outages;
mod overload;
mod overview;
mod pagination;
mod pasted_text;
mod periodic_statements;
mod postgres_restarts;
mod read_counts;
mod records;
mod rejections;
mod rights;
mod rows;
mod secrets;
mod serve;
mod shutdown;
mod slots;
mod tls;
mod tokens;
#[cfg(feature = "otel")]
mod traces;
mod transactions;
mod typed_client;
mod zookeeper_leases;

#[path = "../../fuzz/src/lib.rs"]
mod properties;
#[path = "../support/mod.rs"]
mod support;
