//! The parts of `fencegate run`, which runs a command under a lease. Other commands use some of them, such as
//! `prove` to start its copies.

pub mod acquisition;
mod background_steps;
pub mod fenced_command;
pub mod interruptions;
mod java_defaults;
pub mod job;
mod job_database;
mod preemption;
mod process_tree;
pub mod processes;
mod shutdown;
pub mod signals;
pub mod supervisor;
mod terminal;
mod token_variables;
mod unfenced_tables;
mod watchdog;
