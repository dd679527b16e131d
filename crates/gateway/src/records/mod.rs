//! Records, which are values that the gateway stores under a fence, in Postgres and in SQLite.

pub(crate) mod postgres;
pub(crate) mod sqlite;
