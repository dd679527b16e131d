//! `fencegate run`: a command that runs while a fence is held.

mod fenced_or_refused;
mod leaders;
mod many_jobs;
mod pid_1;
mod preemption;
mod scheduled_jobs;
mod slots;
mod token_variables;
mod unchanged_programs;
mod unprotected_database;
// It needs Linux's `script`.
mod clock_jumps;
#[cfg(target_os = "linux")]
mod endings;
#[cfg(target_os = "linux")]
mod job_control;
#[cfg(target_os = "linux")]
mod process_groups;

use std::{io::Write as _, os::unix::process::ExitStatusExt, process::Stdio};

use rustix::process::Signal;
use testkit::{
    Backend, Etcd, Redis, backend::etcd_url, eventually, eventually::CONDITION_TIMEOUT, process::is_alive,
};

use crate::terminal::{Terminal, exit_status, wait_for_output};

/// Returns a terminal with its locks in the database of the user, and one that uses a gateway.
async fn terminals() -> [Terminal; 2] {
    [Terminal::with_sqlite(), Terminal::with_gateway(&[]).await]
}

#[tokio::test]
async fn command_gets_fence_and_token_and_its_exit_status_is_returned() {
    for terminal in terminals().await {
        let script = "fencegate run nightly -- sh -c 'echo $FENCEGATE_FENCE $FENCING_TOKEN; exit 7'; echo $?";
        let output = terminal.run(script);
        let [fence, first, status] = output.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("{output}");
        };
        assert_eq!((fence, status), ("nightly", "7"));
        // The lease was released, and a command that is killed ends as in a shell.
        let script =
            "fencegate run nightly --wait 0s -- sh -c 'echo $FENCING_TOKEN; kill -9 $$'; test $? = 137";
        let second = terminal.run(script);
        let number = |token: &str| token.trim().parse::<fencegate::Token>().unwrap().number();
        assert!(number(&second) > number(first));
    }
}

#[tokio::test]
async fn one_command_runs_at_a_time() {
    for terminal in terminals().await {
        let mut first = terminal.start("fencegate run nightly -- sh -c 'touch begun; exec sleep 600'");
        terminal.until("begun").await;
        let error = terminal.fail(75, "fencegate run nightly --wait 100ms -- true");
        assert!(error.contains("nightly is held by sh on "), "{error}");

        let mut second = terminal.start("fencegate run nightly -- true");
        let waiting = "waiting for nightly, which is held by sh on ";
        eventually(CONDITION_TIMEOUT, async || second.log().contains(waiting)).await;
        second.signal(Signal::INT);
        eventually(CONDITION_TIMEOUT, async || second.ended().is_some()).await;
        assert_eq!(second.ended().unwrap().signal(), Some(2));
        let expected = "SIGINT while waiting for nightly: the command was not started";
        assert!(second.log().contains(expected), "{}", second.log());

        // The command gets the signal, and ends because of it.
        first.signal(Signal::TERM);
        assert_eq!(exit_status(&mut first).await, 128 + 15);
        terminal.run("fencegate run nightly --wait 0s -- true");
    }
}

#[test]
fn many_runs_create_the_database_at_once() {
    for _ in 0..5 {
        let twelve = "for i in $(seq 12); do fencegate run nightly -- echo done 2>$i || cat $i & done; wait";
        assert_eq!(Terminal::with_sqlite().run(twelve), "done\n".repeat(12));
    }
}

#[test]
fn inner_run_of_the_same_fence_shares_the_lease() {
    let terminal = Terminal::with_sqlite();
    std::fs::write(terminal.file("show"), "echo $FENCING_TOKEN").unwrap();
    let script = "sh show
        fencegate run nightly -- sh show
        fencegate run other -- fencegate run nightly -- sh show
        fencegate run nightly --store sqlite:elsewhere.db -- sh show";
    let output = terminal.run(&format!("fencegate run nightly -- sh -ec '{script}'"));
    let tokens: Vec<_> = output.lines().collect();
    assert!(
        tokens.len() == 4 && tokens[1] == tokens[0] && tokens[2] == tokens[0],
        "{output}"
    );
    // In another database, the same name is another fence.
    assert_ne!(tokens[3], tokens[0]);
    // The inner run only asked there whether the token counts. That is no refused write.
    assert_eq!(
        terminal.run("fencegate rejections --store sqlite:elsewhere.db"),
        ""
    );
}

#[test]
fn inner_once_runs_only_if_the_outer_run_enforces_its_period() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    // The run in between passes the period on. Its fence has the name of the period's marker.
    let nested = |fence: &str, flags: &str| {
        let inner = format!("fencegate run {fence} --once 1h -- touch {fence}");
        format!("fencegate run {fence} {flags} -- fencegate run once -- {inner}")
    };
    for (fence, flags) in [("plain", ""), ("shorter", "--once 59m")] {
        let error = terminal.fail(1, &nested(fence, flags));
        assert!(error.contains("move --once to that one"), "{error}");
        assert!(!terminal.file(fence).exists());
    }
    for (fence, flags) in [("same", "--once 1h"), ("scheduled", "--once-for 2026-12-26")] {
        terminal.run(&nested(fence, flags));
        assert!(terminal.file(fence).exists());
    }
}

#[tokio::test]
async fn inner_run_shares_a_lease_that_is_not_renewed_after_a_restart() {
    let mut backend = Backend::postgres().await;
    let mut terminal = Terminal::with_gateway_on(&backend.url, &[]).await;
    // The lease of an outer run that has not noticed the restart yet.
    let token = terminal.acquire("nightly");
    terminal.set("FENCEGATE_LEASES", &format!("nightly/{token}"));
    backend.postgres.as_mut().unwrap().restart().await;
    for place in [format!("--store {}", backend.url), String::new()] {
        let inner = format!("fencegate run nightly --wait 20s {place} -- sh -c 'echo $FENCING_TOKEN'");
        assert_eq!(terminal.run(&inner).trim(), token);
    }
}

#[tokio::test]
async fn role_of_a_program_needs_only_usage_of_the_schema() {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    let mut session = backend.session().await;
    session.must("create role app login").await;
    terminal.set_database(&backend.url.replace("postgres@", "app@"));
    let error = terminal.fail(1, "fencegate run nightly -- true");
    assert!(error.contains("run: grant usage on schema fencegate"), "{error}");
    let error = terminal.fail(1, "fencegate lease prune");
    assert!(
        error.contains("connect as the role that ran `fencegate migrate`"),
        "{error}"
    );
    session.must("grant usage on schema fencegate to app").await;
    let inner = "fencegate run nightly -- fencegate check nightly";
    assert_eq!(
        terminal.run(&format!("fencegate run nightly -- {inner}")),
        "1 is the current token of nightly\n"
    );
    assert_eq!(terminal.run("fencegate rejections"), "");
    let error = terminal.fail(1, "fencegate lease release nightly --force");
    assert!(
        error.contains("connect as the role that ran `fencegate migrate`"),
        "{error}"
    );
}

#[test]
fn command_that_outlives_its_lease_does_not_succeed() {
    let terminal = Terminal::with_sqlite();
    let error = terminal.fail(
        76,
        "fencegate run nightly -- fencegate lease release nightly --force",
    );
    // `run` looks at its fence every second, and may do so between the release and the command's exit.
    assert!(
        error.contains("was lost before the command ended") || error.contains("is lost: ending the command"),
        "{error}"
    );
}

#[test]
fn fence_is_required() {
    let terminal = Terminal::with_sqlite();
    terminal.fail(2, "fencegate run -- true");
}

/// The next regular renewal is twenty minutes away.
#[tokio::test]
async fn command_ends_soon_after_a_release_by_force() {
    let (backend, mut postgres) = (Backend::postgres().await, Terminal::new());
    postgres.set_database(&backend.url);
    let gateway = Terminal::with_gateway(&["--allow-force-release"]).await;
    for terminal in [Terminal::with_sqlite(), gateway, postgres] {
        let mut run = terminal.start("fencegate run nightly --ttl 1h -- sh -c 'touch begun; exec sleep 600'");
        terminal.until("begun").await;
        let error = terminal.fail(2, "fencegate lease release nightly");
        assert!(
            error.contains("held by sh on ") && error.contains("--force"),
            "{error}"
        );
        let told = terminal.run("fencegate lease release nightly --force 2>&1");
        assert!(
            told.contains("sh on ") && told.contains("can write no more"),
            "{told}"
        );
        assert_eq!(exit_status(&mut run).await, 76, "{}", run.log());
        assert!(
            run.log().contains("the lease of nightly is lost"),
            "{}",
            run.log()
        );
    }
}

/// As a laptop does that sleeps: `fencegate run` and its command stand still for longer than the lease.
#[tokio::test]
async fn command_goes_on_if_no_other_client_came() {
    let backend = Backend::postgres().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    let job = "touch begun; while ! test -e continue; do sleep 0.05; done; echo done > end";
    std::fs::write(terminal.file("job"), job).unwrap();
    for (next, status) in [("true", 0), ("fencegate run nightly -- true", 76)] {
        terminal.run("rm -f begun continue end");
        let mut run = terminal.start("fencegate run nightly --ttl 1s -- sh job");
        terminal.until("begun").await;
        run.signal_all(Signal::STOP);
        let mut session = backend.session().await;
        session
            .until("select expires_at < clock_timestamp() from fencegate.fences where name = 'nightly'")
            .await;
        terminal.run(next);
        run.signal_all(Signal::CONT);
        if status == 0 {
            // It has its lease again.
            session
                .until("select held from fencegate.fences where name = 'nightly'")
                .await;
            std::fs::write(terminal.file("continue"), "").unwrap();
        }
        assert_eq!(exit_status(&mut run).await, status, "{}", run.log());
        assert_eq!(terminal.file("end").exists(), status == 0);
        let log = run.log();
        let last_word = log.lines().last().unwrap_or_default();
        assert_eq!(last_word.contains("lost"), status != 0, "{log}");
    }
}

/// Starts a command with processes that ignore SIGTERM, makes it lose its lease, and checks that all of them end.
async fn lost_lease_ends_all_processes(
    mut terminal: Terminal,
    options: &str,
    lose: impl FnOnce(&mut Terminal),
) {
    let job = "trap '' TERM; (trap '' TERM; exec sleep 600) & echo $! > child; mv child begun; sleep 600";
    std::fs::write(terminal.file("job"), job).unwrap();
    let run = format!("exec fencegate run nightly --ttl 2s --grace 300ms {options} -- sh job");
    let mut run = terminal.command(&run).stderr(Stdio::piped()).spawn().unwrap();
    // Notes that have no reader must not keep the command alive.
    drop(run.stderr.take());
    terminal.until("begun").await;
    let child = std::fs::read_to_string(terminal.file("begun")).unwrap();
    let child = child.trim().parse().unwrap();
    assert!(is_alive(child));
    lose(&mut terminal);
    let mut status = None;
    eventually(CONDITION_TIMEOUT, async || {
        status = run.try_wait().unwrap();
        status.is_some()
    })
    .await;
    assert_eq!(status.unwrap().code(), Some(76));
    eventually(CONDITION_TIMEOUT, async || !is_alive(child)).await;
}

#[tokio::test]
async fn command_ends_when_the_lock_service_does_not_answer() {
    let etcd = Etcd::start().await;
    let options = format!("--store sqlite:store.db --locks {}", etcd_url(&etcd));
    lost_lease_ends_all_processes(Terminal::with_sqlite(), &options, |_| etcd.stop()).await;
}

#[tokio::test]
async fn command_ends_when_the_gateway_does_not_answer() {
    let terminal = Terminal::with_gateway(&[]).await;
    lost_lease_ends_all_processes(terminal, "", |terminal| terminal.gateway = None).await;
}

/// As by `timeout -k`, or by the kernel when memory is short.
#[tokio::test]
async fn command_ends_with_a_killed_run() {
    let terminal = Terminal::with_sqlite();
    // When `run` passes a signal on, it has told its watchdog of the command.
    let job = "trap '' TERM USR1; sleep 600 & echo $! > child
        trap 'mv child begun' USR1; kill -s USR1 $PPID; wait; wait";
    std::fs::write(terminal.file("job"), job).unwrap();
    let mut run = terminal.command("exec fencegate run nightly --ttl 2s -- sh job");
    let mut run = run.spawn().unwrap();
    terminal.until("begun").await;
    let child = std::fs::read_to_string(terminal.file("begun")).unwrap();
    run.kill().unwrap();
    run.wait().unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        !is_alive(child.trim().parse().unwrap())
    })
    .await;
    // What a command leaves behind when it ends is not touched.
    let left =
        terminal.run("fencegate run nightly -- sh -c 'sleep 600 > /dev/null 2>&1 & echo $!'; sleep 0.1");
    terminal.run(&format!("kill {left}"));
}

/// `nohup` and `&` in a script tell a program to ignore signals.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn ignored_signals_stay_ignored() {
    let terminal = Terminal::with_sqlite();
    let ignored = terminal.run(
        "trap '' HUP INT; fencegate run nightly -- sed -n 's/^SigIgn:.*\\(.\\)$/\\1/p' /proc/self/status",
    );
    assert_eq!(ignored, "3\n");
}

/// Another thread could handle SIGTERM only after a job that has exited with 0 is recorded as done.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn only_the_main_thread_and_the_command_take_interruptions() {
    const HUP_INT_QUIT_TERM: u64 = 0x4007;
    for terminal in terminals().await {
        // A shell would reset its mask.
        let own = terminal.run("fencegate run nightly -- grep SigBlk /proc/self/status");
        assert_eq!(own, "SigBlk:\t0000000000000000\n");
        let script =
            "cd /proc/$PPID/task; for id in *; do [ $id = $PPID ] || grep SigBlk $id/status; done; :";
        let threads = terminal.run(&format!("fencegate run nightly -- sh -c '{script}'"));
        assert!(threads.lines().count() >= 2, "{threads}");
        for line in threads.lines() {
            let blocked = u64::from_str_radix(line.trim_start_matches("SigBlk:\t"), 16).unwrap();
            assert_eq!(blocked & HUP_INT_QUIT_TERM, HUP_INT_QUIT_TERM, "{threads}");
        }
    }
}

/// `script` gives the program a terminal.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux's script")]
async fn command_reads_from_the_terminal_and_gets_its_signals() {
    let terminal = Terminal::with_sqlite();
    let job = "read name; echo \"hello $name\"
        trap 'echo interrupted; exit 5' INT; touch begun; while :; do sleep 0.1; done";
    std::fs::write(terminal.file("job"), job).unwrap();
    let mut script = terminal.command("exec script -qec 'exec fencegate run nightly -- sh job' /dev/null");
    let mut script = script
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = script.stdin.take().unwrap();
    keyboard.write_all(b"Ada\n").unwrap();
    terminal.until("begun").await;
    keyboard.write_all(b"\x03").unwrap();
    let text = wait_for_output(script).ends_with(5).out;
    assert!(
        text.contains("hello Ada") && text.contains("interrupted"),
        "{text}"
    );
}

#[test]
fn command_that_cannot_be_started_has_the_status_of_shells() {
    let terminal = Terminal::with_sqlite();
    terminal.run("echo 'echo no first line' > plain; printf '#!/no/such/shell\\n' > broken; chmod +x plain broken; touch data; mkdir folder");
    for (command, status, reason) in [
        ("no-such-program", 127, "there is no such program"),
        ("./none", 127, "there is no such program"),
        ("'echo a && echo b'", 127, "let a shell run it: -- sh -c '...'"),
        ("data", 127, "write ./data"),
        ("./data", 126, "try chmod +x ./data"),
        ("./folder", 126, "it is a folder"),
        // macOS hands such a file to a shell.
        #[cfg(target_os = "linux")]
        ("./plain", 126, "#!/bin/sh"),
        (
            "./broken",
            126,
            "the interpreter in its first line does not exist",
        ),
    ] {
        // The fence is free each time.
        let error = terminal.fail(status, &format!("fencegate run nightly --wait 0s -- {command}"));
        assert!(
            error.contains(reason) && error.contains(command.trim_matches('\'')),
            "{error}"
        );
    }
}

#[tokio::test]
async fn redis_that_is_down_is_not_taken_for_an_open_transaction() {
    let (mut terminal, mut redis) = (Terminal::with_sqlite(), Redis::start().await);
    terminal.set("FENCEGATE_STORE", "sqlite:store.db");
    terminal.set("FENCEGATE_LOCKS", &redis.url());
    terminal.run("fencegate run billing -- true");
    redis.kill9();
    let errors = terminal.fail(69, "fencegate run billing --wait 7s -- true");
    assert!(
        errors.contains("redis at") && !errors.contains("transaction"),
        "{errors}"
    );
}

/// The test runs itself as the command.
#[tokio::test]
async fn client_of_a_gateway_warns_that_the_run_around_it_holds_its_fence() {
    if std::env::var("FENCEGATE_FENCE").is_ok_and(|fence| fence == "around-client") {
        tracing_subscriber::fmt().with_writer(std::io::stderr).init();
        let client = fencegate::client::Client::new(&std::env::var("FENCEGATE_GATEWAY").unwrap()).unwrap();
        let options = fencegate::AcquireOptions {
            wait: std::time::Duration::ZERO,
            ..Default::default()
        };
        assert!(
            client
                .acquire_with("around-client", options)
                .await
                .unwrap_err()
                .is_held()
        );
        return;
    }
    let terminal = Terminal::with_gateway(&[]).await;
    let tests = std::env::current_exe().unwrap();
    let command = format!("'{}' client_of_a_gateway_warns_that_the_run", tests.display());
    let log = terminal.fail(0, &format!("fencegate run around-client --ttl 10m -- {command}"));
    assert!(log.contains("held by the `fencegate run` around"), "{log}");
}

#[tokio::test]
async fn job_that_has_lost_its_lease_ends_although_standard_error_is_not_read() {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set_database(&backend.url);
    let (mut reader, writer) = std::io::pipe().unwrap();
    let mut filler = writer.try_clone().unwrap();
    rustix::io::ioctl_fionbio(&filler, true).unwrap();
    while filler.write(b"x").is_ok() {}
    rustix::io::ioctl_fionbio(&filler, false).unwrap();
    drop(filler);
    let run = "exec fencegate run nightly --ttl 10m -- sh -c 'echo $$ > pid; mv pid begun; exec sleep 600'";
    let mut run = terminal.command(run).stderr(writer).spawn().unwrap();
    terminal.until("begun").await;
    let job = std::fs::read_to_string(terminal.file("begun")).unwrap();
    backend.locks.force_release("nightly", None).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || !is_alive(job.trim().parse().unwrap())).await;
    // The explanation is late, but not lost.
    let output = std::io::read_to_string(&mut reader).unwrap();
    assert!(
        output.contains("the lease of nightly is lost"),
        "{}",
        output.trim_start_matches('x')
    );
    assert_eq!(run.wait().unwrap().code(), Some(76));
}
