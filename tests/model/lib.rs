//! Model of the fencing protocol. `make model` explores all of its states, within bounds, with `stateright`.
//!
//! Read `database.rs` first: the rule for writes, and how a token is replaced. `steps.rs` has the steps of clients
//! and all failures, `properties.rs` the promises, `configurations.rs` the cases that are explored. `defects.rs`
//! leaves out one part of the protocol at a time, and finds the promise that breaks. `runs/` is a second model,
//! of scheduled runs, which takes those promises for granted. `gateways/` has the orders in which two
//! gateways serve one lease.
//!
//! The model is smaller than the protocol where that hides nothing:
//!
//! - There is one fence. Writes have no content: a property looks at the tokens under which a commit is possible.
//! - A lock is renewed for as long as its deadline does not pass, and given back by letting it expire.
//! - There is one primary. Commits on a demoted one are those that a failover loses.

#![cfg(test)]

mod configurations;
mod database;
mod defects;
mod explore;
mod gateways;
mod leases;
mod linearizability;
mod model;
mod properties;
mod reduction;
mod runs;
mod sessions;
mod state;
mod steps;
