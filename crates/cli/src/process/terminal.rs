//! The controlling terminal, and the process group that may use it.

use std::fs::File;

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use rustix::{
    process::{Pid, getpgrp},
    termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp},
};

pub struct Terminal {
    device: File,
    settings: Termios,
    /// The group that got the terminal in place of this process's.
    job: Option<Pid>,
}

impl Terminal {
    /// Opens the controlling terminal. Returns `None` if there is none, as in a cron job.
    pub fn open() -> Option<Self> {
        let device = File::open("/dev/tty").ok()?;
        Some(Self {
            settings: tcgetattr(&device).ok()?,
            device,
            job: None,
        })
    }

    /// Whether the job has the terminal. A shell takes it back by itself when this process is stopped.
    pub fn is_handed_over(&self) -> bool {
        self.job.is_some() && tcgetpgrp(&self.device).ok() == self.job
    }

    /// Makes a group the foreground group, unless this process runs in the background.
    pub fn hand_over(&mut self, group: Pid) {
        if tcgetpgrp(&self.device) == Ok(getpgrp()) {
            self.set_foreground(group);
            self.job = Some(group);
        }
    }

    /// Makes the group of this process the foreground group again.
    pub fn take_back(&self) {
        if self.is_handed_over() {
            self.set_foreground(getpgrp());
        }
    }

    /// Undoes changes such as a disabled echo, which a killed program leaves behind.
    pub fn restore_settings(&self) {
        let _ = tcsetattr(&self.device, OptionalActions::Now, &self.settings);
    }

    fn set_foreground(&self, group: Pid) {
        // In the background, the call would stop this process with SIGTTOU.
        let mut signals = SigSet::empty();
        signals.add(Signal::SIGTTOU);
        if let Ok(previous) = signals.thread_swap_mask(SigmaskHow::SIG_BLOCK) {
            // An error means that the terminal was closed.
            let _ = tcsetpgrp(&self.device, group);
            let _ = previous.thread_set_mask();
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
    }
}
