//! Three instances run one job while they fail, are killed, and lose their primary.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
};

use futures::future::join_all;
use testkit::{Backend, Postgres, Proxy, Session};

use crate::terminal::Terminal;

/// Its arguments are the number of the time, a fault, and the last statement of its transaction. Its parent is
/// `fencegate run`. Nothing in the table keeps a time from being billed twice.
const JOB: &str = r#"
    case $2 in fail) exit 1 ;; kill-before-commit) kill -9 $PPID; exit ;; esac
    psql -Xq "$DATABASE_URL" -c "insert into bill values ($1); $3" > /dev/null || exit
    case $2 in kill-after-commit) kill -9 $PPID ;; fail-after-commit) exit 1 ;; esac
"#;

const COMPLETE: &str = "select fencegate.complete('nightly', current_setting('fencegate.token'))";

/// The scheduled time with the number 0, in seconds since 1970.
const FIRST_TIME: u32 = 1_700_000_000;

struct Attempt {
    has_exited_with_0: bool,
    errors: String,
}

async fn prepare(url: &str) -> Terminal {
    Session::open(url)
        .await
        .must("create table bill (time int)")
        .await;
    let mut terminal = Terminal::new();
    terminal.set_database(url);
    std::fs::write(terminal.file("job.sh"), JOB).unwrap();
    terminal
}

async fn attempt(
    terminal: &Terminal,
    time: u32,
    options: &str,
    fault: &str,
    last_statement: &str,
) -> Attempt {
    let command = terminal.command(&format!(
        "exec fencegate run nightly --once-for {} --quiet {options} -- sh job.sh {time} {fault} \"{last_statement}\"",
        FIRST_TIME + time
    ));
    let output = tokio::process::Command::from(command).output().await.unwrap();
    Attempt {
        has_exited_with_0: output.status.success(),
        errors: String::from_utf8_lossy(&output.stderr).into(),
    }
}

/// Works as a task queue with three workers does: a time is delivered again until an attempt exits with 0.
async fn deliver(terminal: &Terminal, times: impl IntoIterator<Item = u32>) {
    let fault_of = |time| match time % 8 {
        3 => "fail",
        5 => "kill-after-commit",
        6 => "fail-after-commit",
        7 => "kill-before-commit",
        _ => "none",
    };
    let queue: VecDeque<_> = times.into_iter().map(|time| (time, fault_of(time), 0)).collect();
    let queue = RefCell::new(queue);
    let next = || queue.borrow_mut().pop_front();
    let worker = async |_| {
        while let Some((time, fault, failures)) = next() {
            let options = format!(
                "--exactly-once --backfill --wait 1m --ttl {}",
                if fault.starts_with("kill") { "300ms" } else { "20s" }
            );
            let attempt = attempt(terminal, time, &options, fault, COMPLETE).await;
            if !attempt.has_exited_with_0 {
                assert!(failures < 5, "time {time}: {}", attempt.errors);
                queue.borrow_mut().push_back((time, "none", failures + 1));
            }
        }
    };
    join_all((0..3).map(worker)).await;
}

/// `scheduled_runs::completion` does the same for 200 times, without processes.
#[tokio::test]
async fn each_time_has_its_effect_exactly_once_despite_kills_and_a_failover() {
    let mut primary = Postgres::builder().keep_log().start().await;
    let server = format!("127.0.0.1:{}", primary.port());
    let (mut replication, mut address) = tokio::join!(Proxy::start(&server), Proxy::start(&server));
    let port = replication.addr().port();
    let source = format!("primary_conninfo = 'host=127.0.0.1 port={port} user=postgres'\n");
    let standby = Postgres::replay("standby.signal", &source).await;
    let url = format!("postgres://postgres@{}/postgres", address.addr());
    let terminal = prepare(&url).await;
    terminal.run(&format!("fencegate migrate --store {}", primary.url()));
    let mut session = Session::open(&standby.url()).await;

    deliver(&terminal, 0..10).await;
    session
        .until("select exists (select from pg_class where relname = 'bill')")
        .await;
    // The link breaks at any moment of a run.
    let mut on_primary = Session::open(&primary.url()).await;
    tokio::join!(deliver(&terminal, 10..17), async {
        on_primary.until("select count(*) > 11 from bill").await;
        replication.refuse(true).await;
        replication.cut();
    });
    deliver(&terminal, 17..19).await;
    primary.kill9();
    session.must("select pg_promote()").await;
    address.lead_to(format!("127.0.0.1:{}", standby.port())).await;
    let kept: u32 = session.text("select count(*) from bill").await.parse().unwrap();
    assert!(kept < 19, "the failover has lost nothing");

    // As after any failover, the operator catches up on times that had been reported as done.
    deliver(&terminal, 0..24).await;
    let bills = "select count(*) || ' bills for ' || count(distinct time) || ' times' from bill";
    assert_eq!(session.text(bills).await, "24 bills for 24 times");
}

/// As under cron: all instances start for each time, with `--quiet`, and a time is not repeated in time.
#[tokio::test]
async fn every_time_is_done_or_reported() {
    const TIMES: u32 = 6;
    let backend = Backend::postgres().await;
    let terminal = prepare(&backend.url).await;
    let is_billed = async |time| {
        let query = format!("select exists (select from bill where time = {time})");
        backend.session().await.text(&query).await == "t"
    };
    let superseded = Cell::new(0);
    // The instances that find the job running are quiet, so one of the others has to report.
    let check_all = async |instances, time, options: &str, fault: &str| {
        let attempts = join_all((0..instances).map(|_| attempt(&terminal, time, options, fault, ""))).await;
        let is_silent = attempts
            .iter()
            .all(|attempt| attempt.has_exited_with_0 && attempt.errors.is_empty());
        assert!(
            !is_silent || is_billed(time).await,
            "time {time} was lost in silence"
        );
        let is_superseded = attempts
            .iter()
            .any(|attempt| attempt.errors.contains("use backfill"));
        superseded.set(superseded.get() + u32::from(is_superseded));
    };
    let check = async |time, options: &str, fault: &str| check_all(1, time, options, fault).await;
    let faults = [
        "none",
        "fail",
        "kill-before-commit",
        "none",
        "kill-after-commit",
        "fail",
    ];
    for (time, fault) in (0..TIMES).zip(faults.into_iter().cycle()) {
        // A killed run must not hold the fence when the next time begins, or all instances would be quiet.
        backend
            .session()
            .await
            .until("select count(*) = 0 from fencegate.fences where held")
            .await;
        check_all(3, time, "--ttl 500ms", fault).await;
    }
    check(TIMES, "--wait 1m", "none").await;

    superseded.set(0);
    join_all((0..TIMES).map(|time| check(time, "", "none"))).await;
    let mut session = backend.session().await;
    let done: u32 = session
        .text("select count(*) from fencegate.scheduled_runs")
        .await
        .parse()
        .unwrap();
    assert!(
        superseded.get() >= 4,
        "each failed time has to be reported to its late retry"
    );
    assert_eq!(done + superseded.get(), TIMES + 1);

    for time in 0..TIMES {
        check(time, "--backfill --wait 1m", "none").await;
        assert!(is_billed(time).await, "time {time}");
    }
}

#[tokio::test]
async fn completed_command_goes_on_after_the_loss_of_its_lease() {
    let backend = Backend::postgres().await;
    let terminal = prepare(&backend.url).await;
    let has_verdict = "select reason from fencegate.latest_run";
    let job = format!(
        r#"psql -Xq "$DATABASE_URL" -c "{COMPLETE}" -c "select fencegate.force_release('nightly')" > /dev/null
           until psql -X "$DATABASE_URL" -c '{has_verdict}' | grep -q completed; do sleep 0.1; done
           echo mailed"#
    );
    std::fs::write(terminal.file("job.sh"), job).unwrap();
    let output = terminal.run("fencegate run nightly --once-for 2026-12-26 --exactly-once -- sh job.sh");
    assert_eq!(output, "mailed\n");
}
