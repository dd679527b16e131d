//! Only the current token writes, and a new holder locks the old one out.

mod enter;
mod generated_orders;
pub mod handover;
mod names;
mod random_schedules;
mod record_batches;
mod registered_sessions;
mod tokens;
mod transactions;
