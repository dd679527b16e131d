//! Jobs whose processes are in several process groups and sessions, in cases that `endings` has no
//! column for.

use rustix::process::Signal;
use testkit::{Process, eventually, eventually::CONDITION_TIMEOUT, process::is_alive};

use crate::terminal::{Terminal, exit_status};

/// Counts its SIGTERMs, and goes on until the file `finish` exists.
const WORKER: &str = "trap 'echo >> terms' TERM; echo $$ > pid; mv pid worker
    while [ -e worker ] && [ ! -e finish ]; do sleep 0.1 & wait $!; done";

/// Starts a script under `run`, and waits for its worker.
async fn start(grace: &str, script: &str) -> (Terminal, Process) {
    let terminal = Terminal::with_sqlite();
    std::fs::write(terminal.file("worker.sh"), WORKER).unwrap();
    std::fs::write(terminal.file("job.sh"), format!("{script}\necho finished")).unwrap();
    let run = terminal.start(&format!(
        "fencegate run nightly --ttl 10m --grace {grace} -- sh job.sh"
    ));
    terminal.until("worker").await;
    (terminal, run)
}

fn pid_in(terminal: &Terminal, file: &str) -> u32 {
    std::fs::read_to_string(terminal.file(file))
        .unwrap()
        .trim()
        .parse()
        .unwrap()
}

/// Makes `run` exit with this status.
fn interrupt(terminal: &Terminal, run: &Process, status: i32) {
    match status {
        76 => drop(terminal.run("fencegate lease release nightly --force")),
        129 => run.signal(Signal::HUP),
        _ => run.signal(Signal::TERM),
    }
}

#[tokio::test]
async fn worker_gets_one_sigterm_behind_any_wrapper() {
    for (script, status) in [
        ("bash -c 'set -m; sh worker.sh & wait'", 76),
        ("bash -c 'set -m; sh worker.sh &'; sleep 600", 143),
        ("setsid -fw sh worker.sh", 143),
        ("setsid -fw sh worker.sh", 129),
        ("echo worker.sh | flock lock xargs -P 2 sh", 143),
        ("fencegate run other --ttl 10m --grace 1h -- sh worker.sh", 76),
        ("fencegate run nightly --grace 1h -- sh worker.sh", 143),
    ] {
        let (terminal, mut run) = start("1h", script).await;
        interrupt(&terminal, &run, status);
        terminal.until("terms").await;
        assert!(run.ended().is_none(), "{script}");
        terminal.run("touch finish");
        assert_eq!(exit_status(&mut run).await, status, "{script}");
        assert!(!is_alive(pid_in(&terminal, "worker")), "{script}");
        assert_eq!(terminal.run("cat terms"), "\n", "{script}");
    }
}

#[tokio::test]
async fn step_in_the_background_gets_sigterm_at_once_after_sigint() {
    let (terminal, mut run) = start("1h", "(setsid -fw sh worker.sh; :) & wait").await;
    run.signal(Signal::INT);
    terminal.until("terms").await;
    terminal.run("touch finish");
    eventually(CONDITION_TIMEOUT, async || run.ended().is_some()).await;
}

#[tokio::test]
async fn background_process_outlives_a_command_that_dies_of_sigpipe() {
    let script = "sh worker.sh & until [ -e worker ]; do sleep 0.1; done; kill -s PIPE $$";
    let (terminal, mut run) = start("1h", script).await;
    assert_eq!(exit_status(&mut run).await, 141);
    assert!(is_alive(pid_in(&terminal, "worker")) && !terminal.file("terms").exists());
}

#[tokio::test]
async fn step_under_timeout_that_starts_during_the_grace_period_is_killed() {
    for status in [76, 143] {
        // Each step becomes an orphan at once, in a new group.
        let steps = "trap '' TERM; touch worker
            while [ -e worker ]; do (timeout 1m sleep 60 & echo $! >> steps); sleep 0.1; done";
        let (terminal, mut run) = start("1s", &format!("timeout 1h sh <<'END'\n{steps}\nEND")).await;
        terminal.until("steps").await;
        interrupt(&terminal, &run, status);
        assert_eq!(exit_status(&mut run).await, status);
        for step in terminal.run("cat steps").lines() {
            assert!(!is_alive(step.parse().unwrap()));
        }
    }
}

#[tokio::test]
async fn step_ends_if_its_script_fails_before_run_notices_the_loss() {
    let script = "timeout 1h sh worker.sh & until [ -e worker ]; do sleep 0.1; done
        fencegate lease release nightly --force; exit 1";
    let (terminal, mut run) = start("100ms", script).await;
    assert_eq!(exit_status(&mut run).await, 76);
    assert!(!is_alive(pid_in(&terminal, "worker")));
}

#[tokio::test]
async fn step_ends_with_a_run_that_is_killed_during_the_grace_period() {
    let script = "echo $$ > script; (trap '' TERM; exec sh -c 'trap \"touch forwarded; exit\" USR1
        touch listening; while [ -e script ]; do sleep 0.1; done') & timeout 1h sh worker.sh";
    let (terminal, run) = start("1h", script).await;
    terminal.until("listening").await;
    run.signal(Signal::TERM);
    let script = format!("/proc/{}", pid_in(&terminal, "script"));
    eventually(CONDITION_TIMEOUT, async || !std::fs::exists(&script).unwrap()).await;
    // When `run` passes this on, it has told its watchdog of the remaining processes.
    run.signal(Signal::USR1);
    terminal.until("forwarded").await;
    run.signal(Signal::KILL);
    eventually(CONDITION_TIMEOUT, async || !is_alive(pid_in(&terminal, "worker"))).await;
}

#[tokio::test]
async fn child_from_before_the_run_is_no_part_of_the_job() {
    let terminal = Terminal::with_sqlite();
    std::fs::write(terminal.file("worker.sh"), WORKER).unwrap();
    let script = "timeout 1h sh worker.sh > /dev/null 2>&1 &
        exec fencegate run nightly -- sh -c 'kill $PPID; exec sleep 600'";
    terminal.fail(143, script);
    terminal.until("worker").await;
    assert!(is_alive(pid_in(&terminal, "worker")) && !terminal.file("terms").exists());
}

#[tokio::test]
async fn worker_of_a_killed_command_gets_no_second_sigterm_from_a_stop_or_a_loss() {
    let loss = "fencegate lease release nightly --force; until grep -q 'is lost' log; do sleep 0.2; done";
    for (event, status) in [("kill $PPID", 137), (loss, 76)] {
        let terminal = Terminal::with_sqlite();
        // As with `process.once` in Node.js, a second SIGTERM ends the worker.
        let work = format!(
            "save() {{ trap - TERM; {event}; sleep 1; : > saved; exit; }}
            (trap save TERM; kill -s KILL $$; while :; do sleep 0.2; done) & wait"
        );
        std::fs::write(terminal.file("work.sh"), work).unwrap();
        let mut run = terminal.start("fencegate run nightly --grace 1h -- sh work.sh 2> log");
        assert_eq!(exit_status(&mut run).await, status, "{event}");
        assert!(terminal.file("saved").exists(), "{event}");
    }
}
