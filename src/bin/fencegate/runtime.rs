//! The program's Tokio runtime.

use std::{fmt::Display, panic, process};

use tokio::runtime::{Builder, Runtime};

use crate::{commands::Verb, exit_status::ExitStatus, output, run};

/// Only a gateway needs a thread for each core. On a large machine, these can exceed a user's `ulimit -u`.
const COMMAND_THREADS: usize = 2;

/// Starts the runtime for this command, or exits with a message.
pub fn start(verb: &Verb) -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.enable_all().on_thread_start(run::interruptions::block);
    let remedy = if matches!(verb, Verb::Serve(_)) {
        "check `ulimit -u`, or set TOKIO_WORKER_THREADS to a small number"
    } else {
        builder.worker_threads(command_threads());
        "check `ulimit -u`"
    };
    // Tokio panics if it cannot start a thread, and then waits forever for those that it has started.
    let usual_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let cause = panic.payload_as_str().unwrap_or_default();
        exit(format_args!("{cause}: {remedy}"));
    }));
    let runtime = builder.build();
    panic::set_hook(usual_hook);
    runtime.unwrap_or_else(|error| exit(error))
}

/// Tokio's own variable can lower the number of threads, but not raise it.
fn command_threads() -> usize {
    let chosen = std::env::var("TOKIO_WORKER_THREADS").ok();
    let chosen = chosen.and_then(|threads| threads.parse().ok());
    chosen.unwrap_or(COMMAND_THREADS).clamp(1, COMMAND_THREADS)
}

fn exit(cause: impl Display) -> ! {
    output::note(&format!("cannot start: {cause}"));
    process::exit(ExitStatus::Failed as i32)
}
