//! The processes of a job, their signals, and the terminal that they share.

pub mod interruptions;
pub mod process_tree;
pub mod processes;
pub mod shutdown;
pub mod signals;
pub mod terminal;
pub mod watchdog;
