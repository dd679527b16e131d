//! `fencegate run` on a terminal, under an interactive shell: the keyboard, Ctrl-C, Ctrl-Z and `fg`.

use testkit::{eventually, eventually::CONDITION_TIMEOUT, process::is_alive};

use crate::{
    shell::{CTRL_C, CTRL_Z, Shell},
    terminal::Terminal,
};

/// For a `run` that is stopped. In the middle of a renewal in SQLite, it would block all other writers.
async fn shell_with_gateway() -> Shell {
    Shell::start_in(Terminal::with_gateway(&[]).await)
}

#[tokio::test]
async fn background_job_of_a_script_leaves_it_the_keyboard() {
    let mut shell = Shell::start();
    let script = "fencegate run nightly -- sh -c 'sleep 600 & echo $! > child; mv child begun; wait; wait' &
        while [ ! -e begun ]; do sleep 0.1; done; echo name?; read name; kill $!; wait; echo \"=$name\"";
    std::fs::write(shell.terminal.file("script"), script).unwrap();
    shell.enter("sh script");
    shell.shows("name?").await;
    shell.enter("Ada");
    shell.shows("=Ada").await;
    // The signal reached all of its processes.
    let child = std::fs::read_to_string(shell.terminal.file("begun")).unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        !is_alive(child.trim().parse().unwrap())
    })
    .await;
}

#[tokio::test]
async fn stopped_job_continues_while_it_has_its_lease() {
    let mut shell = Shell::start();
    let job = "echo first?; read a; echo next?; read b; echo \"=$a $b\"";
    std::fs::write(shell.terminal.file("job"), job).unwrap();
    shell.enter("fencegate run nightly --ttl 10m -- sh job");
    shell.shows("first?").await;
    shell.enter("one");
    shell.shows("next?").await;
    shell.press(CTRL_Z);
    shell.shows("[1]+  Stopped").await;
    shell.enter("fg");
    shell.enter("two");
    shell.shows("=one two").await;
}

#[tokio::test]
async fn stopped_job_does_not_continue_after_its_lease() {
    let mut shell = shell_with_gateway().await;
    // Once it has read a line, it has the terminal, and so gets Ctrl-Z.
    let job = "read line; touch begun; while :; do echo >> ticks; sleep 0.05; done";
    std::fs::write(shell.terminal.file("job"), job).unwrap();
    // Not dash: it starts `sleep` by vfork, and cannot be stopped in that moment.
    shell.enter("fencegate run nightly --ttl 2s -- bash job");
    shell.enter("begin");
    shell.terminal.until("begun").await;
    shell.press(CTRL_Z);
    shell.shows("[1]+  Stopped").await;
    shell.enter("fencegate run nightly -- touch next");
    shell.terminal.until("next").await;
    let ticks = shell.lines("ticks");
    shell.enter("fg");
    shell.enter("echo status $?");
    shell.shows("status 76").await;
    assert_eq!(shell.lines("ticks"), ticks);
}

#[tokio::test]
async fn run_that_was_paused_from_elsewhere_leaves_the_terminal_to_the_shell() {
    let mut shell = shell_with_gateway().await;
    std::fs::write(
        shell.terminal.file("job"),
        "echo $PPID > run; mv run begun; exec sleep 600",
    )
    .unwrap();
    shell.enter("fencegate run nightly --ttl 1s -- sh job");
    shell.terminal.until("begun").await;
    shell.terminal.run("kill -STOP $(cat begun)");
    shell.shows("[1]+  Stopped").await;
    shell
        .terminal
        .run("fencegate run nightly -- true; kill -CONT $(cat begun)");
    let run = std::fs::read_to_string(shell.terminal.file("begun")).unwrap();
    let run = run.trim().parse().unwrap();
    eventually(CONDITION_TIMEOUT, async || !is_alive(run)).await;
    shell.enter("touch ended");
    shell.terminal.until("ended").await;
}

#[tokio::test]
async fn interrupt_ends_the_loop_around_a_job() {
    let mut shell = Shell::start();
    std::fs::write(shell.terminal.file("job"), "echo >> begun; exec sleep 600").unwrap();
    shell.enter("for i in 1 2 3; do fencegate run nightly -- sh job; done");
    shell.terminal.until("begun").await;
    shell.press(CTRL_C);
    shell.enter("touch ended");
    shell.terminal.until("ended").await;
    assert_eq!(shell.lines("begun"), 1);
}

#[tokio::test]
async fn programs_of_a_pipeline_share_the_terminal() {
    let mut shell = Shell::start();
    // Not `read`, which takes single bytes: two readers could share a line.
    let pager = "sh -c 'key=$(head -n 1 /dev/tty); echo \"$key $(cat)\"'";
    shell.enter(&format!(
        "fencegate run nightly -- sh -c 'head -n 1 /dev/tty' | {pager}"
    ));
    // Either of the two may read the first line.
    shell.enter("same");
    shell.enter("same");
    shell.shows("same same").await;
}

/// Runs a command whose processes ignore SIGTERM, releases its lease by force, and checks that all of them end.
async fn forced_release_ends_all_processes(run: &str) {
    let mut shell = Shell::start();
    let job = "trap '' TERM; (trap '' TERM; exec sleep 600) & echo $! > child; mv child begun; sleep 600";
    std::fs::write(shell.terminal.file("job"), job).unwrap();
    shell.enter(run);
    shell.terminal.until("begun").await;
    let child = std::fs::read_to_string(shell.terminal.file("begun")).unwrap();
    let child = child.trim().parse().unwrap();
    assert!(is_alive(child));
    shell.terminal.run("fencegate lease release nightly --force");
    eventually(CONDITION_TIMEOUT, async || !is_alive(child)).await;
    shell.enter("echo status $?");
    shell.shows("status 76").await;
}

#[tokio::test]
async fn lost_lease_ends_all_processes_on_a_terminal() {
    forced_release_ends_all_processes("fencegate run nightly --ttl 2s --grace 300ms -- sh job").await;
}

#[tokio::test]
async fn lost_lease_ends_all_processes_in_a_pipeline() {
    let run = "set -o pipefail; fencegate run nightly --ttl 2s --grace 300ms -- sh job | cat";
    forced_release_ends_all_processes(run).await;
}

#[tokio::test]
async fn lost_lease_ends_an_inner_run() {
    let inner = "fencegate run other -- sh job";
    let run = format!("fencegate run nightly --ttl 2s --grace 300ms -- {inner}");
    forced_release_ends_all_processes(&run).await;
}

#[tokio::test]
async fn scheduled_job_that_exits_with_0_after_ctrl_c_stays_due() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    let mut shell = Shell::start_in(terminal);
    let job = "trap 'exit 0' INT; read name; echo \"=$name\"; while :; do sleep 0.1; done";
    std::fs::write(shell.terminal.file("job"), job).unwrap();
    let run = "fencegate run nightly --once-for 2026-12-26 --ttl 10m --";
    shell.enter(&format!("{run} sh job"));
    shell.enter("Ada");
    shell.shows("=Ada").await;
    shell.press(CTRL_C);
    shell.shows("has not succeeded").await;
    assert_eq!(shell.terminal.run(&format!("{run} echo ran")), "ran\n");
}
