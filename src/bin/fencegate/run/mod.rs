//! The parts of `fencegate run`, which runs a command under a lease. Other commands use some of them, such as
//! `prove` to start its copies.

pub mod acquisition;
pub mod dropped_token;
pub mod interruptions;
pub mod job;
mod process_tree;
pub mod processes;
mod shutdown;
pub mod signals;
pub mod supervisor;
mod terminal;
mod watchdog;
