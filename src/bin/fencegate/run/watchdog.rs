//! A process that kills the command of `fencegate run` if this one is killed, and cannot do it itself. Otherwise the next run would start
//! beside the command.

use std::{
    io::Write,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
};

use rustix::process::Pid;

/// Its standard input names the command's process, and ends with this one. What `pgrep` does not find is killed with the command's group.
///
/// Its argument is the id of this process. `$PPID` would name another one, if this one is killed before the shell has started.
const SCRIPT: &str = r#"
    trap '' HUP INT TERM
    end_tree() {
        kill -s STOP "$1"
        for child in $(pgrep -P "$1"); do end_tree "$child"; done
        kill -s KILL "$1"
    }
    read command
    read _
    # While the other process exits, a stopped command would get a SIGHUP, and end before its children are found.
    while pgrep -P "$1" > /dev/null; do :; done
    end_tree "$command"
    kill -s KILL -- "-$command"
"#;

/// Ends when it is dropped, and kills nothing then.
pub struct Watchdog(Child);

impl Watchdog {
    /// Returns `None` if there is no shell.
    pub fn start() -> Option<Self> {
        Self::start_for(std::process::id())
    }

    fn start_for(supervisor: u32) -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT, "watchdog", &supervisor.to_string()]);
        shell.env_clear().current_dir("/");
        // A reader of its output would wait for its end.
        shell
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // The group of this process may be killed as a whole.
        shell.process_group(0).spawn().ok().map(Self)
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    /// Watches over the command with this process.
    pub fn watch(&mut self, pid: Pid) {
        if let Some(input) = &mut self.0.stdin {
            // An error means that the shell was killed.
            let _ = writeln!(input, "{pid}");
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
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
        watchdog.watch(Pid::from_child(&command));
        drop(watchdog.0.stdin.take());
        assert_eq!(command.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));
    }
}
