//! Starting and stopping gateways, and faults of the servers around them.

mod advertised_url;
mod apache;
mod encodings;
mod lasting_faults;
mod load_balancer;
mod managed_database;
pub mod outages;
mod periodic_statements;
mod postgres_restarts;
mod serve;
mod shutdown;
