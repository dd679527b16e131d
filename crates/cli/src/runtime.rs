//! The program's Tokio runtime.

use std::process;

use tokio::runtime::{Builder, Runtime};

use crate::{commands::Verb, exit_status::ExitStatus, output, process::interruptions};

/// Only a gateway needs a thread for each core. On a large machine, these can exceed a user's `ulimit -u`.
/// That limit must allow about ten more, for SQLite, the lookup of host names and the command of `run`.
const COMMAND_THREADS: usize = 2;

/// Starts the runtime for this command, or exits with a message.
pub fn start(verb: &Verb) -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.enable_all().on_thread_start(interruptions::block);
    let remedy = if matches!(verb, Verb::Serve(_)) {
        "check `ulimit -u`, or set TOKIO_WORKER_THREADS to a small number"
    } else {
        builder.worker_threads(command_threads());
        "check `ulimit -u`"
    };
    builder.build().unwrap_or_else(|error| {
        output::note(&format!("cannot start: {error}: {remedy}"));
        process::exit(ExitStatus::Failed as i32)
    })
}

/// Tokio's own variable can lower the number of threads, but not raise it.
fn command_threads() -> usize {
    let chosen = std::env::var("TOKIO_WORKER_THREADS").ok();
    let chosen = chosen.and_then(|threads| threads.parse().ok());
    chosen.unwrap_or(COMMAND_THREADS).clamp(1, COMMAND_THREADS)
}
