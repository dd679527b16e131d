//! `fencegate run --once` and `--once-for`: jobs that cron or systemd starts on several machines. Each terminal is a machine with a home folder of its own.

#[cfg(target_os = "linux")]
mod background_steps;
mod false_successes;
mod faults;
mod signals;
mod warnings;

use testkit::{Backend, Etcd, Proxy, backend::etcd_url};

use crate::terminal::{Terminal, exit_status};

/// Two machines that share a database. Without its protected table, a job's first run would print a note.
async fn machines() -> (Backend, [Terminal; 2]) {
    let backend = Backend::postgres().await;
    let protect = "create table ledger (); select fencegate.protect('ledger', 'ledger')";
    backend.session().await.must(protect).await;
    let machines = [(); 2].map(|()| {
        let mut machine = Terminal::new();
        machine.set_database(&backend.url);
        machine
    });
    (backend, machines)
}

/// Standard error is what cron would mail.
const RUN: &str = "fencegate run nightly --once 1h -- sh -c 'echo ran' 2>&1";

#[tokio::test]
async fn one_machine_runs_the_job_and_the_others_are_silent() {
    let (_backend, [first, second]) = machines().await;
    // The clocks of two machines differ: the job is over on the first one when the second one begins.
    assert_eq!(first.run(RUN), "ran\n");
    assert_eq!(second.run(RUN) + &first.run(RUN), "");
    // Others wait as for a holder.
    let error = second.fail(75, "fencegate run nightly --wait 0s -- true");
    assert!(error.contains("reserv"), "{error}");
    first.run("fencegate lease release nightly --force");
    assert_eq!(second.run(RUN), "ran\n");
}

#[tokio::test]
async fn job_that_fails_is_reported_and_not_repeated() {
    let (_backend, [first, second]) = machines().await;
    let error = first.fail(
        7,
        "fencegate run nightly --once 1h -- sh -c 'echo no disk >&2; exit 7'",
    );
    assert_eq!(error, "no disk\n");
    let note = second.run(RUN);
    assert!(note.contains("skipped: the last run of nightly failed"), "{note}");
    // One that could not begin is left to another machine.
    first.fail(127, "fencegate run reports --once 1h -- ./missing.sh");
    assert_eq!(second.run("fencegate run reports --once 1h -- echo ran"), "ran\n");
}

#[tokio::test]
async fn job_runs_again_when_the_time_is_over() {
    let (_backend, [first, second]) = machines().await;
    let run = "fencegate run nightly --once 1s -- sh -c 'echo >> runs; sleep 2'";
    first.run(run);
    second.run(run);
    assert!(second.file("runs").exists());
}

#[tokio::test]
async fn locks_of_other_services_and_gateways_are_reserved_too() {
    let (backend, [mut first, mut second]) = machines().await;
    let etcd = Etcd::start().await;
    for machine in [&mut first, &mut second] {
        machine.set("FENCEGATE_LOCKS", &etcd_url(&etcd));
    }
    assert_eq!((first.run(RUN), second.run(RUN)), ("ran\n".into(), String::new()));
    drop(backend);
    let gateway = Terminal::with_gateway(&[]).await;
    assert_eq!(
        (gateway.run(RUN), gateway.run(RUN)),
        ("ran\n".into(), String::new())
    );
}

const RUN_FOR_A_DAY: &str = "fencegate run nightly --once-for 2026-12-26";

/// Terminals for SQLite, a gateway, Postgres and etcd.
async fn on_each_backend(test: impl AsyncFn(&Terminal)) {
    let (backend, etcd) = tokio::join!(Backend::postgres(), Etcd::start());
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    test(&terminal).await;
    test(&Terminal::with_gateway(&[]).await).await;
    for locks in ["", &etcd_url(&etcd)] {
        let mut terminal = Terminal::new();
        terminal.set_database(&backend.url);
        terminal.set("FENCEGATE_LOCKS", locks);
        test(&terminal).await;
        let forget = "truncate fencegate.schedule, fencegate.scheduled_run, fencegate.ended_lease";
        backend.session().await.must(forget).await;
    }
}

#[tokio::test]
async fn scheduled_time_is_repeated_until_a_run_has_succeeded_also_with_etcd() {
    on_each_backend(async |terminal| {
        let run = |time: &str| {
            terminal.run(&format!(
                "fencegate run nightly --once-for {time} -- echo ran 2>&1"
            ))
        };
        terminal.fail(7, &format!("{RUN_FOR_A_DAY} -- sh -c 'exit 7'"));
        terminal.fail(1, &format!("{RUN_FOR_A_DAY} --exactly-once -- true"));
        terminal.fail(127, &format!("{RUN_FOR_A_DAY} -- ./missing.sh"));
        terminal.fail(76, &format!("{RUN_FOR_A_DAY} --max-hold 300ms -- sleep 600"));
        // The command ends cleanly, in the middle of its work.
        let interrupted = "sh -c 'trap \"exit 0\" TERM; kill $PPID; while :; do sleep 0.1; done'";
        terminal.fail(143, &format!("{RUN_FOR_A_DAY} -- {interrupted}"));
        terminal.fail(137, &format!("{RUN_FOR_A_DAY} -- sh -c 'kill -s KILL $$'"));
        // An operator's lease hides nothing.
        terminal
            .run("T=$(fencegate lease acquire nightly); sleep 1; fencegate lease release nightly --token $T");
        terminal.fail(1, "fencegate history nightly --expect 1h");

        assert_eq!(run("2026-12-26"), "ran\n");
        terminal.run("fencegate history nightly --expect 1h");
        let note = run("2026-12-26T01:00+01:00");
        assert!(note.contains("skipped: nightly is done already"), "{note}");
        assert_eq!(run("2026-12-26 --quiet"), "");
        let note = terminal.fail(1, "fencegate run nightly --once-for 2026-12-25 --quiet -- true");
        assert!(note.contains("nightly was not run for 2026-12-25"), "{note}");
        terminal.fail(1, "fencegate run nightly --once-for 2026-12-25 --wait 1h -- true");
        assert_eq!(run("2026-12-25 --backfill"), "ran\n");
        let history = terminal.run("fencegate history nightly --limit 1");
        assert!(
            history.contains("  2026-12-25T00:00:00Z  ") && history.contains("succeeded"),
            "{history}"
        );
        let note = run("2099-01-01");
        assert!(
            note.contains("far in the future") && note.ends_with("\nran\n"),
            "{note}"
        );
        let note = terminal.fail(1, "fencegate run nightly --once-for 2026-12-27 -- true");
        assert!(note.contains("2099-01-01") && note.contains("force"), "{note}");
    })
    .await;
}

#[tokio::test]
async fn retry_waits_for_a_running_job_and_repeats_only_a_failure_also_with_etcd() {
    on_each_backend(async |terminal| {
        for (day, status, expected) in [("2026-12-26", 1, "ran\n"), ("2026-12-27", 0, "")] {
            let run = format!("fencegate run nightly --once-for {day}");
            let work = format!("touch begun{day}; until [ -e end{day} ]; do sleep 0.05; done; exit {status}");
            let mut first = terminal.start(&format!("{run} -- sh -c '{work}'"));
            terminal.until(&format!("begun{day}")).await;
            let status_report = terminal.run("fencegate status");
            assert!(
                status_report.contains(&format!("  {day}T00:00:00Z\n")),
                "{status_report}"
            );
            assert_eq!(terminal.run(&format!("{run} --quiet -- echo ran 2>&1")), "");
            let note = terminal.run(&format!("{run} -- echo ran 2>&1"));
            assert!(
                note.contains("skipped: nightly is running elsewhere: sh on "),
                "{note}"
            );
            terminal.fail(75, &format!("{run} --wait 100ms -- echo ran"));
            let retry = format!("(sleep 0.3; touch end{day}) & {run} --wait 5m -- echo ran");
            assert_eq!(terminal.run(&retry), expected);
            assert_eq!(exit_status(&mut first).await, status);
        }
    })
    .await;
}

#[test]
fn date_in_digits_or_mistyped_year_runs_with_a_warning() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    let run = |time| {
        terminal.run(&format!(
            "fencegate run nightly --quiet --once-for {time} -- echo ran 2>&1"
        ))
    };
    assert_eq!(run("42"), "ran\n");
    let output = run("31122026");
    assert!(
        output.contains("read as seconds since 1970") && output.ends_with("ran\n"),
        "{output}"
    );
    let output = run("2206-12-26");
    assert!(
        output.contains("far in the future") && output.ends_with("ran\n"),
        "{output}"
    );
}

#[test]
fn time_that_cannot_be_stored_is_refused() {
    let mut terminal = Terminal::with_sqlite();
    let error = terminal.fail(2, &format!("{RUN_FOR_A_DAY} -- true"));
    assert!(
        error.contains("--once-for needs a lock that all machines share"),
        "{error}"
    );
    terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    let error = terminal.fail(2, "fencegate run nightly --once-for 01/02/2026 -- true");
    assert!(error.contains("order of day and month"), "{error}");
    let error = terminal.fail(1, &format!("fencegate run nightly -- {RUN_FOR_A_DAY} -- true"));
    assert!(error.contains("give --once-for to that one"), "{error}");
}

/// A crontab does not have the variables of a shell.
#[test]
fn forgotten_database_stops_the_job() {
    let mut terminal = Terminal::new();
    terminal.set("DATABSE_URL", "postgres://app:hunter2@db/app");
    let error = terminal.fail(2, RUN.trim_end_matches(" 2>&1"));
    assert!(error.contains("set DATABASE_URL"), "{error}");
    assert!(
        error.contains("DATABSE_URL names a Postgres") && !error.contains("hunter2"),
        "{error}"
    );
    // Django and Rails begin with such a file.
    terminal.set("DATABASE_URL", "sqlite:app.db");
    terminal.fail(2, RUN);
    assert_eq!(
        terminal.run("fencegate run nightly --once 1h --store sqlite:app.db -- echo ran"),
        "ran\n"
    );
}

/// The lines of `examples/cron`, with the environment of cron.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs GNU date")]
async fn crontab_systemd_and_kubernetes_examples_run_the_job_once() {
    let (_backend, machines) = machines().await;
    let crontab = include_str!("../../../../../../examples/cron/crontab");
    assert!(crontab.lines().any(|line| line.starts_with("PATH=")), "{crontab}");
    let job = crontab
        .lines()
        .find(|line| line.contains("fencegate run"))
        .unwrap();
    let (_, cron) = job.split_once(" billing ").unwrap();
    let service = include_str!("../../../../../../examples/cron/nightly-billing.service");
    let systemd = service
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
        .unwrap();
    let cronjob = include_str!("../../../../../../examples/cron/cronjob.yaml");
    let kubernetes = cronjob
        .lines()
        .find_map(|line| line.trim().strip_prefix("- exec "));
    let script = r#"psql -XAt "$DATABASE_URL" \
        -c "select 'ran' from fencegate.complete('$FENCEGATE_FENCE', '$FENCING_TOKEN')""#;
    for machine in &machines {
        std::fs::write(machine.file("bill.sh"), script).unwrap();
    }
    for command in [cron, systemd, kubernetes.unwrap()] {
        // Both systemd and Kubernetes read `$$` as `$`.
        let command = command
            .replace("$$", "$")
            .replace("/opt/billing/bill.sh", "sh bill.sh");
        // A fixed day, in case midnight passes.
        let command = command.replace("-I)", "-I -d @1798254000)");
        let output = machines.each_ref().map(|machine| machine.run(&command));
        assert_eq!(output, ["ran\n", ""], "{command}");
        machines[0].run("fencegate reopen nightly-billing $(date -I -d @1798254000)");
    }
    let check = crontab
        .lines()
        .find_map(|line| line.strip_prefix("0 8 * * * billing "));
    assert_eq!(machines[1].run(&format!("exec 2>&1; {}", check.unwrap())), "");
}

/// The database has reserved the fence, and the answer is lost: the job must not be skipped.
#[tokio::test]
async fn job_runs_although_the_answer_of_the_database_was_lost() {
    let (backend, [mut machine, _]) = machines().await;
    let server = backend.postgres.as_ref().unwrap();
    let proxy = Proxy::start(format!("127.0.0.1:{}", server.port())).await;
    let address = proxy.addr().to_string();
    machine.set(
        "DATABASE_URL",
        &backend
            .url
            .replace(&format!("127.0.0.1:{}", server.port()), &address),
    );
    // The label is in the request that acquires the fence.
    for (job, request) in [
        ("a --once 1h", "(fencegate run,"),
        ("b --once-for 2026-12-26", "(fencegate run,"),
        ("c --once-for 2026-12-26", "2026-12-26T00"),
    ] {
        let lost = proxy.cut_on_request(move |bytes| String::from_utf8_lossy(bytes).contains(request));
        let mut run = machine.start(&format!("fencegate run {job} -- touch done"));
        lost.await.unwrap();
        assert_eq!(exit_status(&mut run).await, 0, "{}", run.log());
        machine.run("rm done");
    }
}
