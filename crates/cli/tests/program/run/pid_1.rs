//! `fencegate run` as PID 1 of a container.

use std::process::{Command, Stdio};

use crate::terminal::Terminal;

const UNSHARE: &str = "unshare --map-root-user --pid --fork --mount-proc --kill-child";

/// For machines that allow no PID namespace: a parent of orphans, which `prctl` makes of the process.
const SUBREAPER: &str = "python3 -c 'import ctypes, os, sys
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)
os.execvp(sys.argv[1], sys.argv[1:])'";

/// Returns the command that runs its arguments as PID 1, if the machine allows that.
fn pid_namespace() -> Option<&'static str> {
    let mut probe = Command::new("sh");
    probe
        .args(["-c", &format!("{UNSHARE} true")])
        .stderr(Stdio::null());
    probe.status().unwrap().success().then_some(UNSHARE)
}

#[test]
fn ended_orphans_are_reaped() {
    let terminal = Terminal::with_sqlite();
    let job = "import os, subprocess, time
subprocess.run(['sh', '-c', 'sleep 0.1 & echo $! > orphan'])
orphan, end = open('orphan').read().strip(), time.time() + 30
while os.path.exists('/proc/' + orphan) and time.time() < end: time.sleep(0.05)
print('zombie' if os.path.exists('/proc/' + orphan) else 'reaped')";
    std::fs::write(terminal.file("job.py"), job).unwrap();
    let wrapper = pid_namespace().unwrap_or(SUBREAPER);
    let run = format!("{wrapper} fencegate run nightly -- python3 job.py");
    assert_eq!(terminal.run(&run), "reaped\n");
}

/// Returns the exit status that a shell sees for a script that runs as PID 1, if possible.
fn status_of(terminal: &Terminal, script: &str) -> String {
    std::fs::write(terminal.file("script"), script).unwrap();
    let wrapper = pid_namespace().unwrap_or_default();
    terminal.run(&format!("{wrapper} sh script || echo $?"))
}

#[test]
fn interrupted_command_gives_130() {
    let script = "exec fencegate run nightly -- sh -c 'kill -INT $$'";
    assert_eq!(status_of(&Terminal::with_sqlite(), script), "130\n");
}

#[test]
fn interrupted_wait_gives_130() {
    let terminal = Terminal::with_sqlite();
    terminal.acquire("nightly");
    let script = "(until grep -qs 'waiting for nightly' log; do sleep 0.05; done; kill -INT $$) &
        exec fencegate run nightly -- true 2>log";
    assert_eq!(status_of(&terminal, script), "130\n");
}
