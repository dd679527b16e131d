//! `fencegate run --once`: jobs that cron or systemd starts on several machines. Each terminal is a machine with a home folder of its own.

use crate::{
    support::{Backend, Etcd, Proxy, backend::etcd_url},
    terminal::{Terminal, exit_status},
};

/// Two machines that share a database.
async fn machines() -> (Backend, [Terminal; 2]) {
    let backend = Backend::postgres().await;
    let machines = [(); 2].map(|()| {
        let mut machine = Terminal::new();
        machine.set("DATABASE_URL", &backend.url);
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
    assert_eq!(second.run(RUN), "");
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
    let note = terminal.run("fencegate run nightly -- true 2>&1");
    assert!(
        note.contains("other machines are not excluded") && note.contains("DATABSE_URL"),
        "{note}"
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
async fn crontab_and_systemd_examples_run_the_job_once() {
    let (_backend, machines) = machines().await;
    let crontab = include_str!("../../examples/cron/crontab");
    assert!(crontab.lines().any(|line| line.starts_with("PATH=")), "{crontab}");
    let job = crontab
        .lines()
        .find(|line| line.contains("fencegate run"))
        .unwrap();
    let (_, cron) = job.split_once(" billing ").unwrap();
    let service = include_str!("../../examples/cron/nightly-billing.service");
    let systemd = service
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
        .unwrap();
    let systemd = systemd.replace("/usr/local/bin/", "");
    for command in [cron, &systemd] {
        let command = command.replace("/opt/billing/bill.sh", "echo ran");
        let output = machines
            .each_ref()
            .map(|machine| machine.run(&format!("{command} 2>&1")));
        assert_eq!(output, ["ran\n", ""], "{command}");
        machines[0].run("fencegate lease release nightly-billing --force");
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
    let lost = proxy.cut_on_request(|bytes| bytes.windows(15).any(|window| window == b"(fencegate run,"));
    let mut run = machine.start("fencegate run nightly --once 1h -- touch done");
    lost.await.unwrap();
    assert_eq!(exit_status(&mut run).await, 0, "{}", run.log());
    assert!(machine.file("done").exists());
}
