//! Fences in an SQLite file: the rule of `sql/`, in Rust.
//!
//! SQLite has one writer at a time. A transaction that checks the current token therefore blocks every change
//! of that token, and no advisory lock is needed. `fenced_transaction.rs` has this check, and `leases.rs` has
//! the handovers.
//!
//! Leases expire by the machine's boot clock, which does not jump, and keeps running while the machine is
//! suspended. A reboot ends all leases. macOS has no boot id, so there they only expire, by the wall clock.

mod admin;
mod current_token;
mod fence_row;
pub(crate) mod fenced_transaction;
mod history;
mod jobs;
mod leases;
mod listing;
pub(crate) mod schedule;
mod timestamps;

use crate::{
    database::{DatabaseError, sqlite::SqliteFile},
    error::Error,
};

/// The fences in an SQLite file.
#[derive(Debug, Clone)]
pub struct SqliteFences {
    file: SqliteFile,
}

impl SqliteFences {
    /// Returns the fences that are stored in this file.
    pub fn new(file: SqliteFile) -> Self {
        Self { file }
    }
}

fn unexpected(what: &str) -> Error {
    DatabaseError::Corrupt(what.into()).into()
}
