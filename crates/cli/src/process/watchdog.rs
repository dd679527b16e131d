//! A process that kills the command if `fencegate run` or `prove` itself is killed. Otherwise the next run
//! would start while the old command is still running.
//!
//! It needs `/bin/sh`, and `pgrep` to find descendants in other process groups. It misses a process in
//! another group that had lost its parent earlier, and a command that starts at the very moment of the kill.

use std::{
    io::Write,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
};

use rustix::process::Pid;

/// The watchdog's shell script. Its standard input closes when this process dies, and the last line lists the
/// job's processes. The script kills them and their descendants. It also kills the process groups that they
/// lead, to catch what `pgrep` does not find.
///
/// Its argument is the id of this process. `$PPID` would name another process if this one is killed before
/// the shell has started.
const SCRIPT: &str = r#"
    trap '' HUP INT TERM
    stop_tree() {
        stopped="$1 $stopped"
        kill -s STOP "$1"
        for child in $(pgrep -P "$1"); do stop_tree "$child"; done
    }
    while read line; do processes=$line; done
    # While the other process exits, a stopped command would get a SIGHUP, and end before its children are found.
    while pgrep -P "$1" > /dev/null; do :; done
    for process in $processes; do stop_tree "$process"; done
    for process in $stopped; do kill -s KILL -- "$process" "-$process"; done
"#;

/// Dropping the watchdog terminates its shell, and leaves the job's processes alone.
pub struct Watchdog {
    shell: Child,
    watched: Vec<Pid>,
}

impl Watchdog {
    /// Starts the watchdog. Returns `None` if the shell cannot be started.
    pub fn start() -> Option<Self> {
        Self::start_for(std::process::id())
    }

    fn start_for(supervisor: u32) -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT, "watchdog", &supervisor.to_string()]);
        shell.env_clear().current_dir("/");
        // Do not inherit the output, or a reader of it would wait for the shell to exit.
        shell
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // Use a separate process group, because the group of this process may be killed as a whole.
        Some(Self {
            shell: shell.process_group(0).spawn().ok()?,
            watched: Vec::new(),
        })
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.shell)
    }

    /// Replaces the processes to watch over.
    pub fn watch(&mut self, processes: &[Pid]) {
        let has_changed =
            processes.len() != self.watched.len() || processes.iter().any(|pid| !self.watched.contains(pid));
        if has_changed && let Some(input) = &mut self.shell.stdin {
            self.watched = processes.to_vec();
            let words: Vec<_> = processes.iter().map(Pid::to_string).collect();
            // An error means that the shell was killed.
            let _ = writeln!(input, "{}", words.join(" "));
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use rustix::process::Signal;

    use super::*;

    /// The test's process stands for the one that has adopted the shell.
    #[test]
    fn command_is_killed_if_the_supervisor_died_before_the_shell_started() {
        let mut supervisor = Command::new("true").spawn().unwrap();
        supervisor.wait().unwrap();
        let mut command = Command::new("sleep").arg("30").spawn().unwrap();
        let mut watchdog = Watchdog::start_for(supervisor.id()).unwrap();
        watchdog.watch(&[Pid::from_child(&command)]);
        drop(watchdog.shell.stdin.take());
        assert_eq!(command.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));
    }
}
