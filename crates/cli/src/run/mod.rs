//! The parts of `fencegate run`, which runs a command under a lease. Other commands use some of them, such as
//! `prove` to start its copies.

pub mod acquisition;
mod background_steps;
pub mod fenced_command;
mod java_defaults;
pub mod job;
mod job_database;
mod preemption;
mod program;
pub mod supervisor;
mod token_variables;
mod unfenced_tables;
