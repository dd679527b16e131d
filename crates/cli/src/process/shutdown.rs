//! When the rest of a job gets SIGTERM and SIGKILL, after its interrupted or killed command has exited.
//!
//! The lease is still held, so a parent may let its steps finish. For example, a queue's worker runs each
//! task in a process group of its own, and waits for that task after SIGTERM. Such a group gets SIGTERM when
//! its parent is gone or has run out of time, and then has a whole grace period.

use std::{collections::HashSet, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::Instant;

use super::process_tree::ProcessTree;

pub struct Shutdown {
    /// The job's other groups that were running when the command exited, and have not got SIGTERM yet. A
    /// group that starts later belongs to a cleanup, and gets none.
    pending_groups: HashSet<Pid>,
    /// How long parents have to stop these groups themselves.
    parent_timeout: Duration,
    command_exited: Instant,
    grace_started: Instant,
}

impl Shutdown {
    pub fn begin(pending_groups: HashSet<Pid>, parent_timeout: Duration) -> Self {
        let now = Instant::now();
        Self {
            pending_groups,
            parent_timeout,
            command_exited: now,
            grace_started: now,
        }
    }

    /// Sends SIGTERM to each pending group whose parent is gone or has run out of time.
    pub fn terminate_due_groups(&mut self, processes: &ProcessTree) {
        if self.pending_groups.is_empty() {
            return;
        }
        let spared = if self.command_exited.elapsed() < self.parent_timeout {
            processes.groups_with_parent()
        } else {
            HashSet::new()
        };
        for group in self.pending_groups.extract_if(|group| !spared.contains(group)) {
            if kill_process_group(group, Signal::TERM).is_ok() {
                self.grace_started = Instant::now();
            }
        }
    }

    pub fn is_grace_over(&self, grace: Duration) -> bool {
        self.grace_started.elapsed() >= grace
    }
}
