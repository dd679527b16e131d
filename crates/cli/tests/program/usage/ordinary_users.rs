//! The program without privileges, and with a limit on its threads.

use crate::terminal::Terminal;

/// A machine with 64 cores that allows fewer than 32 threads. The limit is that of their stacks' memory,
/// because `ulimit -u` counts the processes of other tests, and does not apply to root.
const LARGE_MACHINE: &str = "ulimit -d 2097152; export TOKIO_WORKER_THREADS=64 RUST_MIN_STACK=67108864";

#[test]
fn program_under_test_has_no_capabilities() {
    let status = Terminal::with_sqlite().run("fencegate run job -- sh -c 'grep CapPrm /proc/$PPID/status'");
    assert_eq!(status, "CapPrm:\t0000000000000000\n");
}

#[test]
fn command_needs_few_threads_on_a_large_machine() {
    let script = format!("{LARGE_MACHINE}; timeout 60 fencegate run job -- echo done");
    assert_eq!(Terminal::with_sqlite().run(&script), "done\n");
}

#[test]
fn gateway_that_cannot_start_its_threads_exits_with_the_remedy() {
    let script = format!("{LARGE_MACHINE}; timeout 60 fencegate serve --listen 127.0.0.1:0");
    let error = Terminal::new().fail(1, &script);
    assert!(
        error.contains("ulimit -u") && error.contains("TOKIO_WORKER_THREADS"),
        "{error}"
    );
}
