//! The log of `serve`. It drops lines while its reader is stalled, because renewals must go on.
//!
//! Lines are written synchronously. A buffer would lose the warnings of a gateway that fails to start.
//!
//! An unread terminal, as with `docker run -t`, and a reader that is only slow can still hold the gateway up.

use std::{
    io::{self, Write},
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use fencegate_gateway::http::count_dropped_log_line;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::retry_on_intr,
};

/// How long a full pipe may hold up the gateway, once for each stall.
const STALL_TIMEOUT: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

/// A pipe that Linux reports as writable takes this much without blocking.
const MAX_WRITE_BYTES: usize = 4096;

/// How many lines the current stall has cost, or zero if there is no stall. It changes only under the lock of
/// standard error.
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

pub struct ServiceLog;

impl Write for ServiceLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut log = io::stderr().lock();
        if DROPPED_LINES.load(Ordering::Relaxed) > 0 {
            drop_line();
            return Ok(line.len());
        }
        for (index, part) in line.chunks(MAX_WRITE_BYTES).enumerate() {
            if !wait_until_writable(Some(&STALL_TIMEOUT)) {
                let is_line_cut = index > 0;
                thread::Builder::new().spawn(move || resume_when_drained(is_line_cut))?;
                drop_line();
                break;
            }
            log.write_all(part)?;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn drop_line() {
    DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
    count_dropped_log_line();
}

/// Returns `false` after the timeout. Errors are left to the write.
fn wait_until_writable(timeout: Option<&Timespec>) -> bool {
    retry_on_intr(|| poll(&mut [PollFd::new(&io::stderr(), PollFlags::OUT)], timeout)) != Ok(0)
}

fn resume_when_drained(is_line_cut: bool) {
    wait_until_writable(None);
    // The lock is re-entrant. Holding it puts the warning where the lines are missing.
    let mut log = io::stderr().lock();
    if is_line_cut {
        let _ = writeln!(log);
    }
    let lines = DROPPED_LINES.swap(0, Ordering::Relaxed);
    tracing::warn!(lines, "log lines dropped: standard error was not read");
}
