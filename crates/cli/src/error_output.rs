//! Standard error of the commands.
//!
//! `run` shares it with its job, which can fill a pipe that is not read. A blocking write would then keep
//! `run` from renewing the lease, or from ending a job that has lost it. So `run` leaves its lines to a
//! thread.

use std::{
    collections::VecDeque,
    io::{self, Write},
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};

/// How long a writer waits for its line, so that it precedes the later output of the job.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);

/// Further lines are dropped while standard error is not read.
const MAX_QUEUED_LINES: usize = 1000;

/// The lines that are not written yet, or `None` if writes block. A thread runs while there are any.
static QUEUE: Mutex<Option<VecDeque<Vec<u8>>>> = Mutex::new(None);
static DRAINED: Condvar = Condvar::new();

/// From now on, queues the lines that standard error does not take at once.
pub fn stop_blocking() {
    QUEUE.lock().get_or_insert_default();
}

/// Waits until all lines are written. Call it before the process exits.
pub fn wait_until_written() {
    DRAINED.wait_while(&mut QUEUE.lock(), has_lines);
}

/// A writer for whole lines.
pub struct ErrorOutput;

impl Write for ErrorOutput {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = QUEUE.lock();
        match queue.as_mut() {
            Some(lines) if lines.len() >= MAX_QUEUED_LINES => {}
            Some(lines) if !lines.is_empty() => lines.push_back(line.to_vec()),
            Some(lines) if thread::Builder::new().spawn(drain).is_ok() => {
                lines.push_back(line.to_vec());
                DRAINED.wait_while_for(&mut queue, has_lines, WRITE_TIMEOUT);
            }
            _ => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn has_lines(queue: &mut Option<VecDeque<Vec<u8>>>) -> bool {
    queue.as_ref().is_some_and(|lines| !lines.is_empty())
}

fn drain() {
    let mut queue = QUEUE.lock();
    // A line stays in the queue while it is written, so that no second thread starts.
    while let Some(line) = queue.as_ref().and_then(|lines| lines.front().cloned()) {
        // An error, such as a closed terminal, does not matter.
        let _ = parking_lot::MutexGuard::unlocked(&mut queue, || io::stderr().write_all(&line));
        queue.get_or_insert_default().pop_front();
    }
    DRAINED.notify_all();
}
