//! Which processes belong to a job, and how a signal reaches each of them once.
//!
//! A job consists of its command and all descendants, in any process group: `timeout` and `bash -m` start
//! groups of their own. A process still belongs to the job after its parent has exited. The exception is a
//! daemon, which has lost its parent and has also left the job's sessions.
//!
//! The list misses processes that `/proc` hides, such as those of another user under `hidepid`. Outside
//! Linux, it can also miss a process in another group whose parent has exited. A wrapper that forwards
//! signals, such as `timeout`, can cause a second SIGTERM, and so can a lease that is lost during a stop.

use std::collections::HashSet;

use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group, test_kill_process};

use super::processes::{Process, adopts_orphans, all_processes, group_of};

pub struct ProcessTree {
    command: Pid,
    has_own_group: bool,
    watchdog: Option<Pid>,
    /// Children that this process had before the job, for example from a script that ended with `exec`.
    earlier_children: Vec<Process>,
    /// The job's processes at the last signal. They and their sessions stay a part of the job, because the
    /// signal may end a parent such as `setsid -w`.
    signalled: Vec<Process>,
    skips_next_sigterm: bool,
}

struct Member {
    process: Process,
    /// Whether an inner `fencegate run` passes signals on to it.
    is_supervised: bool,
}

impl ProcessTree {
    pub fn new(
        command: Pid,
        has_own_group: bool,
        watchdog: Option<Pid>,
        earlier_children: Vec<Process>,
    ) -> Self {
        Self {
            command,
            has_own_group,
            watchdog,
            earlier_children,
            signalled: Vec::new(),
            skips_next_sigterm: false,
        }
    }

    /// Returns the job's running processes, parents first. Those that this process may not signal do not
    /// count: it could never end them.
    pub fn running(&self) -> Vec<Pid> {
        let processes = self.members().into_iter().map(|member| member.process);
        processes
            .filter(|process| !process.is_zombie && test_kill_process(process.pid).is_ok())
            .map(|process| process.pid)
            .collect()
    }

    /// Sends a signal to the command's process group, or to all processes if the command has no group of its
    /// own. In that case, an inner `fencegate run` is left to pass the signal on to its processes.
    pub fn signal_command(&mut self, signal: Signal) {
        let members = self.remember_members();
        self.signal_command_among(&members, signal);
    }

    /// Sends SIGTERM to the command's own process, which may want to let its workers finish.
    pub fn terminate_command_alone(&mut self) {
        self.remember_members();
        let _ = kill_process(self.command, Signal::TERM);
    }

    /// After [`Self::terminate_command_alone`] and the command's exit, sends SIGTERM to the other processes
    /// of [`Self::signal_command`]. It spares those that the command has started since, which are its
    /// cleanup.
    pub fn terminate_earlier_steps(&mut self) {
        let mut earlier: Vec<Pid> = self.signalled.iter().map(|process| process.pid).collect();
        earlier.retain(|pid| *pid != self.command);
        for Member {
            process,
            is_supervised,
        } in self.remember_members()
        {
            if earlier.contains(&process.pid)
                || process.parent.is_some_and(|parent| earlier.contains(&parent))
            {
                earlier.push(process.pid);
                let is_in_group = process.group == Some(self.command);
                if is_in_group && self.has_own_group || !is_supervised && !self.has_own_group {
                    let _ = kill_process(process.pid, Signal::TERM);
                }
            }
        }
    }

    /// Spares the processes of [`Self::signal_command`] their next SIGTERM, because this process has already
    /// sent them one.
    pub fn skip_next_sigterm(&mut self) {
        self.skips_next_sigterm = true;
    }

    /// Sends SIGTERM to all processes. An inner `fencegate run` is left to pass it on to its own.
    pub fn terminate(&mut self) {
        let members = self.remember_members();
        self.signal_command_among(&members, Signal::TERM);
        if self.has_own_group {
            for group in self.other_groups_among(&members) {
                let _ = kill_process_group(group, Signal::TERM);
            }
        }
    }

    /// Returns the job's process groups, except the one in which the command was started, and those that an
    /// inner `fencegate run` supervises. It remembers the job's processes, as a signal does.
    pub fn other_groups(&mut self) -> HashSet<Pid> {
        let members = self.remember_members();
        self.other_groups_among(&members)
    }

    /// Returns the process groups that have a parent in another group of the job.
    pub fn groups_with_parent(&self) -> HashSet<Pid> {
        let processes: Vec<Process> = self.members().iter().map(|member| member.process).collect();
        let has_outside_parent = |child: &&Process| {
            processes
                .iter()
                .any(|parent| child.parent == Some(parent.pid) && child.group != parent.group)
        };
        processes
            .iter()
            .filter(has_outside_parent)
            .filter_map(|child| child.group)
            .collect()
    }

    /// Sends SIGSTOP or SIGKILL, which no process can pass on, to all processes. Parents come first, so that
    /// they do not react to what happens to their children.
    pub fn force(&mut self, signal: Signal) {
        for member in self.remember_members() {
            let _ = kill_process(member.process.pid, signal);
        }
        self.signal_own_group(signal);
    }

    /// Continues all processes. Parents come last, so that they find no child stopped.
    pub fn resume(&self) {
        for pid in self.running().into_iter().rev() {
            let _ = kill_process(pid, Signal::CONT);
        }
        self.signal_own_group(Signal::CONT);
    }

    fn signal_own_group(&self, signal: Signal) {
        if self.has_own_group {
            // An error means that its processes have ended.
            let _ = kill_process_group(self.command, signal);
        }
    }

    fn signal_command_among(&mut self, members: &[Member], signal: Signal) {
        if signal == Signal::TERM && std::mem::take(&mut self.skips_next_sigterm) {
            return;
        }
        if self.has_own_group {
            return self.signal_own_group(signal);
        }
        for member in members.iter().filter(|member| !member.is_supervised) {
            let _ = kill_process(member.process.pid, signal);
        }
    }

    /// Signals go to whole groups, so that a process cannot escape by starting after the list was made.
    fn other_groups_among(&self, members: &[Member]) -> HashSet<Pid> {
        let excluded = [self.has_own_group.then_some(self.command), group_of(getpid())];
        members
            .iter()
            .filter(|member| !member.is_supervised && !excluded.contains(&member.process.group))
            .filter_map(|member| member.process.group)
            .collect()
    }

    fn remember_members(&mut self) -> Vec<Member> {
        let members = self.members();
        self.signalled = members.iter().map(|member| member.process).collect();
        members
    }

    /// Returns the job's processes, parents first.
    fn members(&self) -> Vec<Member> {
        let processes = all_processes();
        let own_pid = getpid();
        let Some(this) = processes.iter().find(|process| process.pid == own_pid) else {
            return Vec::new();
        };
        let mut members: Vec<Member> = Vec::new();
        for root in processes.iter().filter(|process| self.is_root(process, this)) {
            if !members.iter().any(|member| member.process == *root) {
                let subtree = self.subtree(root, &processes);
                // The list has no order, so an earlier root can be a descendant of this one.
                members.retain(|member| !subtree.iter().any(|other| other.process == member.process));
                members.extend(subtree);
            }
        }
        members
    }

    /// Returns whether a process belongs to the job, whether or not its parent does.
    fn is_root(&self, process: &Process, this: &Process) -> bool {
        let is_in_group = self.has_own_group && process.group == Some(self.command);
        let is_child = process.parent == Some(this.pid);
        is_in_group
            || self.signalled.contains(process)
            || is_child && (process.pid == self.command || self.is_orphan_of_job(process, this))
    }

    fn is_orphan_of_job(&self, child: &Process, this: &Process) -> bool {
        let is_unrelated = Some(child.pid) == self.watchdog
            || self.earlier_children.contains(child)
            || self.has_own_group && child.group == this.group;
        adopts_orphans() && !is_unrelated && !self.is_daemon(child, this)
    }

    /// A `fencegate run` starts no process in another session, so it has adopted such a child.
    fn is_daemon(&self, child: &Process, parent: &Process) -> bool {
        parent.is_fencegate
            && child.session != parent.session
            && !self.signalled.iter().any(|known| known.session == child.session)
    }

    fn subtree(&self, root: &Process, processes: &[Process]) -> Vec<Member> {
        let mut tree = vec![Member {
            process: *root,
            is_supervised: false,
        }];
        let mut next = 0;
        while let Some(member) = tree.get(next) {
            let parent = member.process;
            let is_supervised = member.is_supervised || parent.is_fencegate;
            let children = processes
                .iter()
                .filter(|child| child.parent == Some(parent.pid) && !self.is_daemon(child, &parent));
            tree.extend(children.map(|&process| Member {
                process,
                is_supervised,
            }));
            next += 1;
        }
        tree
    }
}
