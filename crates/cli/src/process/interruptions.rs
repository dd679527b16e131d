//! Tells without delay whether a signal has asked the job to stop.
//!
//! systemd can signal `run` and its command together. If the command then exits with 0 before `run` has seen
//! its own signal, the job would count as done. So the signal handler itself records the signal, and only the
//! main thread may run that handler. Another thread could take the signal, and then wait for a processor
//! until the main thread has reported a success.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::process::Signal;

/// The signals that ask a command to end before its work is done.
pub const INTERRUPTIONS: [Signal; 4] = [Signal::TERM, Signal::INT, Signal::QUIT, Signal::HUP];

/// The number of the last interruption, or zero.
static LAST: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);

/// Records this signal for [`take_last`] from now on.
pub fn record(signal: Signal) -> anyhow::Result<()> {
    let number = signal.as_raw();
    signal_hook::flag::register_usize(number, LAST.clone(), number.try_into()?)?;
    Ok(())
}

/// Returns the last interruption since the previous call.
pub fn take_last() -> Option<Signal> {
    // Unblocking runs the handler of a pending signal.
    let number = unblocked(|| LAST.swap(0, Ordering::SeqCst));
    Signal::from_named_raw(number.try_into().ok()?)
}

/// Blocks interruptions on this thread, and so on the threads and processes that it starts.
pub fn block() {
    let _ = signal_set().thread_block();
}

/// Runs the main thread's future, and handles interruptions only while it waits. So the threads that the
/// future starts block them, such as those of SQLite and of the gateway's client.
pub async fn block_in_new_threads<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|context| {
        block();
        let poll = future.as_mut().poll(context);
        let _ = signal_set().thread_unblock();
        poll
    })
    .await
}

/// Calls a function with interruptions unblocked. A command must start this way, or it could not be stopped.
pub fn unblocked<T>(function: impl FnOnce() -> T) -> T {
    let previous = signal_set().thread_swap_mask(SigmaskHow::SIG_UNBLOCK);
    let result = function();
    let _ = previous.and_then(|mask| mask.thread_set_mask());
    result
}

fn signal_set() -> SigSet {
    let signals = INTERRUPTIONS.iter().map(|signal| signal.as_raw().try_into());
    signals.filter_map(Result::ok).collect()
}
