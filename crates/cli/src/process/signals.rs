//! Signals of `fencegate run` and `prove`.

use std::{
    os::unix::process::ExitStatusExt,
    process::{ExitCode, ExitStatus},
};

use rustix::process::{Signal, getpid};
use tokio::{
    signal::unix::{self, SignalKind, signal},
    sync::mpsc,
};

use super::interruptions::{self, INTERRUPTIONS};
use crate::{early_exit, error_output};

/// Returns a channel of the signals that the caller has to handle. They no longer terminate this process.
///
/// A signal that this process ignores at its start stays ignored, also by the command. Examples are SIGHUP
/// under `nohup`, and SIGINT in the background of a script.
pub fn signals() -> anyhow::Result<mpsc::Receiver<Signal>> {
    let (sender, receiver) = mpsc::channel(16);
    let ignored = ignored_signals();
    for passed_on in [
        Signal::TERM,
        Signal::INT,
        Signal::HUP,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
    ] {
        if ignored & 1 << (passed_on.as_raw() - 1) != 0 {
            continue;
        }
        if INTERRUPTIONS.contains(&passed_on) {
            interruptions::record(passed_on)?;
        }
        let (mut stream, sender) = (signal_stream(passed_on)?, sender.clone());
        tokio::spawn(async move {
            while stream.recv().await.is_some() && sender.send(passed_on).await.is_ok() {}
        });
    }
    Ok(receiver)
}

/// Returns a bit mask of the signals that this process ignores. Without `/proc`, as on macOS, the mask is
/// empty.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or_default()
}

pub fn signal_stream(kind: Signal) -> std::io::Result<unix::Signal> {
    signal(SignalKind::from_raw(kind.as_raw()))
}

/// Returns a command's exit status as shells do: 128 plus the signal's number if a signal has terminated it.
///
/// After SIGINT, this process terminates itself with the same signal, because only then does a shell leave
/// the loop around it. PID 1 cannot be terminated by its own signal, and would crash in the attempt, so it
/// exits with 130.
pub fn exit_code(status: ExitStatus) -> ExitCode {
    if status.signal() == Some(Signal::INT.as_raw()) && !getpid().is_init() {
        early_exit::prepare();
        error_output::wait_until_written();
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }
    ExitCode::from(shell_status(status))
}

/// Returns the number that a shell has in `$?`.
pub fn shell_status(status: ExitStatus) -> u8 {
    let code = status
        .code()
        .or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
