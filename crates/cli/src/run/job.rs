//! The command of `fencegate run` or `prove`, as a child process.
//!
//! The command leads a process group of its own, so that all its processes can be terminated together. On a
//! terminal, `run` makes that group the foreground group, as a shell would: it reads the keyboard, and gets
//! Ctrl-C and Ctrl-Z. In a pipeline, or in the background of a script, other programs need the terminal, too.
//! There the command of `run` stays in the group of this process. So does that of a scheduled job on any
//! terminal, because it must stay due after Ctrl-C, and so this process has to see that signal. After Ctrl-Z
//! and `fg`, such a command runs for a moment even if its lease was lost meanwhile.
//!
//! If the command is killed, its group gets SIGTERM at once, so a logger in that group can lose its last
//! lines. One that ignores the signal exits at the end of its input, as in bash's
//! `exec > >(trap '' TERM; exec LOGGER) 2>&1`.
//!
//! Before you change how a job ends, add a row to the table in `tests/program/run/endings.rs`.

use std::{
    collections::HashSet,
    fs::File,
    io::{IsTerminal, stdin, stdout},
    os::{
        fd::AsFd,
        unix::{fs::FileTypeExt, process::ExitStatusExt},
    },
    process::ExitStatus,
    time::Duration,
};

use anyhow::Context;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_current_process_group, waitid};
use tokio::{
    process::{Child, Command},
    signal::unix::{self, SignalKind, signal},
    sync::mpsc,
    time::Instant,
};

use super::{background_steps::BackgroundSteps, program::start_error};
use crate::{
    environment,
    process::{
        interruptions::{self, INTERRUPTIONS},
        process_tree::ProcessTree,
        processes::{children, reap_orphans},
        shutdown::Shutdown,
        signals::{shell_status, signal_stream},
        terminal::Terminal,
        watchdog::Watchdog,
    },
};

/// How often to check whether all processes have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often to check whether the background steps of a scheduled job have ended.
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for SIGCONT. It never comes if there is no shell with job control.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A signal that is handled this soon after the start may have been sent before the command existed.
const START_TIME: Duration = Duration::from_millis(100);

/// The status of a command after SIGKILL, which a wrapper such as `sh -c` passes on.
const KILLED_STATUS: u8 = 137;

pub struct Job {
    pub child: Child,
    watchdog: Option<Watchdog>,
    pid: Pid,
    has_own_group: bool,
    terminal: Option<Terminal>,
    child_changed: unix::Signal,
    started: Instant,
    processes: ProcessTree,
    is_suspended: bool,
    interruption: Option<Signal>,
    /// Whether all processes have got SIGTERM.
    is_terminated: bool,
    /// Whether the command has got a SIGTERM that the rest of its group has not.
    is_sigterm_pending: bool,
    /// Only a scheduled job waits for these.
    steps: Option<BackgroundSteps>,
    /// How long a shutdown waits before SIGKILL, from the command's exit or from its own last SIGTERM.
    grace: Duration,
    /// Kept here, because [`Job::wait`] can be cancelled and called again.
    shutdown: Option<Shutdown>,
}

impl Job {
    pub fn start(command: Command, grace: Duration) -> anyhow::Result<Self> {
        let terminal = Terminal::open();
        let has_own_group = terminal.is_none() || may_use_terminal();
        Self::spawn(command, terminal, has_own_group, grace)
    }

    /// Starts a command whose success is recorded. It has ended only when its background steps have.
    pub(super) fn start_scheduled(
        command: Command,
        grace: Duration,
        steps: BackgroundSteps,
    ) -> anyhow::Result<Self> {
        let has_own_group = Terminal::open().is_none();
        let mut job = Self::spawn(command, None, has_own_group, grace)?;
        job.steps = Some(steps);
        Ok(job)
    }

    /// Starts a command that does not use the terminal.
    pub fn start_in_background(command: Command) -> anyhow::Result<Self> {
        Self::spawn(command, None, true, Duration::ZERO)
    }

    fn spawn(
        mut command: Command,
        terminal: Option<Terminal>,
        has_own_group: bool,
        grace: Duration,
    ) -> anyhow::Result<Self> {
        if has_own_group {
            command.process_group(0);
        }
        // Forgets a signal from a leader's previous term.
        interruptions::take_last();
        let child_changed = signal(SignalKind::child())?;
        let earlier_children = children();
        let mut watchdog = Watchdog::start();
        environment::restore(command.as_std_mut());
        let child = interruptions::unblocked(|| command.kill_on_drop(true).spawn()).map_err(|error| {
            let program = command.as_std().get_program().to_string_lossy().into_owned();
            start_error(&program, &error)
        })?;
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let pid = pid.context("the command has no process id")?;
        if let Some(watchdog) = &mut watchdog {
            watchdog.watch(&[pid]);
        }
        let watchdog_pid = watchdog.as_ref().map(Watchdog::pid);
        let mut job = Self {
            child,
            watchdog,
            pid,
            has_own_group,
            terminal: terminal.filter(|_| has_own_group),
            child_changed,
            started: Instant::now(),
            processes: ProcessTree::new(pid, has_own_group, watchdog_pid, earlier_children),
            is_suspended: false,
            interruption: None,
            is_terminated: false,
            is_sigterm_pending: false,
            steps: None,
            grace,
            shutdown: None,
        };
        if let Some(terminal) = &mut job.terminal {
            terminal.hand_over(job.pid);
        }
        Ok(job)
    }

    /// Waits until the command exits, and forwards signals to it.
    ///
    /// If the command has its own group on a terminal and is stopped, for example with Ctrl-Z, this process
    /// stops, too. When the shell continues this process, the result is `None`, and the caller must continue
    /// the command with [`Job::wake`].
    pub async fn wait(&mut self, signals: &mut mpsc::Receiver<Signal>) -> anyhow::Result<Option<ExitStatus>> {
        loop {
            tokio::select! {
                // Check for the command's exit first, because a search for orphans reads the list of all
                // processes.
                biased;
                status = self.child.wait() => {
                    let status = status?;
                    // systemd signals all processes, so the command can exit before the channel has ours.
                    if let Some(signal) = interruptions::take_last() {
                        self.note_signal(signal);
                    }
                    if std::mem::take(&mut self.is_sigterm_pending) {
                        self.terminate_rest_of_group(status);
                    }
                    if self.shutdown.is_none() {
                        self.shutdown = self.begin_shutdown(status);
                    }
                    if status.success() {
                        self.wait_for_steps(status, signals).await;
                    }
                    self.wait_for_shutdown(signals).await;
                    self.watchdog = None;
                    self.return_terminal(status);
                    return Ok(Some(status));
                }
                Some(signal) = signals.recv() => {
                    self.note_signal(signal);
                    self.forward(signal);
                }
                Some(()) = self.child_changed.recv() => {
                    reap_orphans(&self.own_children());
                    if self.stop_with_command().await {
                        return Ok(None);
                    }
                }
            }
        }
    }

    fn forward(&mut self, signal: Signal) {
        // The terminal has sent these signals to the command, too, if the command had already started.
        let is_known = [Signal::INT, Signal::QUIT].contains(&signal) && self.started.elapsed() > START_TIME;
        if signal == Signal::TERM && self.child.id().is_some() {
            // A service such as Celery lets its worker processes finish their tasks.
            self.processes.terminate_command_alone();
            self.is_sigterm_pending = true;
        } else if self.has_own_group || !is_known {
            self.send(signal);
        }
    }

    /// Passes a SIGTERM on that only the command had got, now that it has exited.
    fn terminate_rest_of_group(&mut self, status: ExitStatus) {
        // A command that the signal has ended has started no cleanup.
        if status.signal().is_some() {
            self.send(Signal::TERM);
        } else {
            self.processes.terminate_earlier_steps();
            self.is_terminated |= !self.has_own_group;
        }
    }

    /// Waits for the processes that a scheduled job has left running, unless a signal begins their shutdown.
    async fn wait_for_steps(&mut self, status: ExitStatus, signals: &mut mpsc::Receiver<Signal>) {
        while self.steps.is_some() && self.shutdown.is_none() {
            let running = self.poll_processes();
            if let Some(steps) = &mut self.steps
                && (running.is_empty() || !steps.are_worth_waiting_for(&running).await)
            {
                return;
            }
            if let Ok(Some(signal)) = tokio::time::timeout(STEP_POLL_INTERVAL, signals.recv()).await {
                self.note_signal(signal);
                self.forward(signal);
                self.shutdown = self.begin_shutdown(status);
            }
        }
    }

    fn note_signal(&mut self, signal: Signal) {
        if INTERRUPTIONS.contains(&signal) && (signal != Signal::HUP || self.interruption.is_none()) {
            self.interruption = Some(signal);
        }
    }

    /// Begins to stop the rest of the job, if the command was interrupted or killed. A wrapper such as
    /// `npm start` exits at once, while its worker still saves its work.
    fn begin_shutdown(&mut self, status: ExitStatus) -> Option<Shutdown> {
        // A terminal and systemd send their signal to the command themselves.
        let is_interruption = |number| INTERRUPTIONS.map(Signal::as_raw).contains(&number);
        let parent_timeout = if self.interruption == Some(Signal::TERM) {
            // By default, `docker stop` kills everything after a whole grace period.
            self.grace / 2
        } else if shell_status(status) == KILLED_STATUS && !self.is_asked_to_stop() {
            // If memory runs out, the kernel kills only one process. Its workers must not outlive the lease.
            self.send(Signal::TERM);
            // A stop or a loss may follow, and many workers abandon their cleanup at a second SIGTERM.
            self.processes.skip_next_sigterm();
            self.grace / 2
        } else if self.interruption.is_some() || status.signal().is_some_and(is_interruption) {
            // A shell in the background ignores SIGINT, for example, and would start its next step.
            Duration::ZERO
        } else {
            return None;
        };
        let groups = if self.is_terminated {
            HashSet::new()
        } else {
            self.processes.other_groups()
        };
        Some(Shutdown::begin(groups, parent_timeout))
    }

    /// If a shutdown has begun, waits until no process of the job is left.
    async fn wait_for_shutdown(&mut self, signals: &mut mpsc::Receiver<Signal>) {
        while let Some(shutdown) = &mut self.shutdown {
            shutdown.terminate_due_groups(&self.processes);
            let is_grace_over = shutdown.is_grace_over(self.grace);
            if !self.poll_shutdown(is_grace_over) {
                return;
            }
            if let Ok(Some(signal)) = tokio::time::timeout(POLL_INTERVAL, signals.recv()).await {
                // A request to stop that came before the command's exit decides the exit status.
                if !self.is_asked_to_stop() {
                    self.note_signal(signal);
                }
                self.forward(signal);
            }
        }
    }

    /// Returns whether a process of the job still runs. Kills those that do if the grace period is over.
    fn poll_shutdown(&mut self, is_grace_over: bool) -> bool {
        let is_running = !self.poll_processes().is_empty();
        if is_grace_over && is_running {
            self.processes.force(Signal::KILL);
        }
        is_running
    }

    /// Returns the job's running processes, and tells the watchdog of them.
    fn poll_processes(&mut self) -> Vec<Pid> {
        let mut running = self.processes.running();
        if running.is_empty() {
            // The last process may have started another one, and exited, while the list was read.
            running = self.processes.running();
        }
        reap_orphans(&self.own_children());
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.watch(&running);
        }
        running
    }

    /// Returns the signal that has asked the command to exit, if this process has received one.
    pub fn interruption(&self) -> Option<Signal> {
        self.interruption
    }

    /// Returns whether there was an interruption other than SIGHUP, which asks many services only to reload.
    pub fn is_asked_to_stop(&self) -> bool {
        self.interruption.is_some_and(|signal| signal != Signal::HUP)
    }

    fn own_children(&self) -> Vec<Pid> {
        let watchdog = self.watchdog.iter().map(Watchdog::pid);
        watchdog.chain([self.pid]).collect()
    }

    /// If the command was stopped, stops this process, too, and returns `true` when the shell continues it.
    async fn stop_with_command(&mut self) -> bool {
        let (Some(terminal), Some(signal)) = (&mut self.terminal, stopping_signal(self.pid)) else {
            return false;
        };
        let uses_terminal = [Signal::TTIN, Signal::TTOU].map(Signal::as_raw).contains(&signal);
        if uses_terminal && terminal.is_handed_over() {
            // The command used the terminal just before the terminal was handed over.
            self.send(Signal::CONT);
            return false;
        }
        terminal.take_back();
        if let Ok(mut continued) = signal_stream(Signal::CONT) {
            let _ = kill_current_process_group(Signal::TSTP);
            // If there is no shell that could continue the job, the system ignores the signal.
            let _ = tokio::time::timeout(STOP_TIMEOUT, continued.recv()).await;
        }
        true
    }

    /// Suspends all processes of the command with SIGSTOP.
    pub fn suspend(&mut self) {
        self.processes.force(Signal::STOP);
        self.is_suspended = true;
    }

    /// Continues the command, and those of its processes that [`Job::suspend`] has stopped.
    pub fn wake(&mut self) {
        if std::mem::take(&mut self.is_suspended) {
            self.processes.resume();
        }
        if let Some(terminal) = &mut self.terminal {
            terminal.hand_over(self.pid);
        }
        self.send(Signal::CONT);
    }

    /// Terminates all processes of the command with SIGTERM, and with SIGKILL after the grace period. Returns
    /// when none is left.
    pub async fn end(&mut self, grace_period: Duration) -> anyhow::Result<()> {
        let begun = Instant::now();
        // A stopped process acts on SIGTERM when it continues.
        self.processes.terminate();
        self.processes.resume();
        // Polling reads the list of all processes, which is needless while the command itself runs.
        let exit = async {
            while matches!(self.child.try_wait(), Ok(None)) {
                reap_orphans(&self.own_children());
                self.child_changed.recv().await;
            }
        };
        if tokio::time::timeout(grace_period, exit).await.is_err() {
            self.processes.force(Signal::KILL);
        }
        while self.poll_shutdown(begun.elapsed() >= grace_period) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let status = self.child.wait().await?;
        self.return_terminal(status);
        Ok(())
    }

    /// Takes the terminal back from a command that has ended.
    fn return_terminal(&mut self, status: ExitStatus) {
        let Some(terminal) = self
            .terminal
            .as_mut()
            .filter(|terminal| terminal.is_handed_over())
        else {
            return;
        };
        terminal.take_back();
        if status.signal().is_some() {
            terminal.restore_settings();
        }
        if status.signal() == Some(Signal::INT.as_raw()) {
            // Ctrl-C is for the script around this process, too.
            let _ = kill_current_process_group(Signal::INT);
        }
    }

    /// Passes a signal on. The lease is still held, so the command decides when its other process groups
    /// stop.
    fn send(&mut self, signal: Signal) {
        self.processes.signal_command(signal);
        self.is_terminated |= signal == Signal::TERM && !self.has_own_group;
    }
}

/// Kills a command that is still running, because it must not go on without its lease. If the command has
/// exited, the processes that it left behind may go on.
impl Drop for Job {
    fn drop(&mut self) {
        if self.child.id().is_some() {
            self.processes.force(Signal::KILL);
        }
    }
}

/// Returns whether the command may take over the terminal: its input is the terminal, and its output is not a
/// pipe. A script's background jobs have another standard input.
fn may_use_terminal() -> bool {
    let output = stdout().as_fd().try_clone_to_owned().map(File::from);
    let metadata = output.and_then(|output| output.metadata());
    let is_pipe = metadata.is_ok_and(|metadata| metadata.file_type().is_fifo());
    stdin().is_terminal() && !is_pipe
}

/// Returns the signal that has stopped a child, once for each stop.
fn stopping_signal(pid: Pid) -> Option<i32> {
    let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
    waitid(WaitId::Pid(pid), options).ok()??.stopping_signal()
}
