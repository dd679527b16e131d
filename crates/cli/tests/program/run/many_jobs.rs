//! Many `fencegate run` at once, on a server with few connections. `make test` has less time than a real night: the numbers are small.

use std::time::{Duration, Instant};

use testkit::{Backend, Postgres, Process, Session, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status};

/// Starts a Postgres that accepts 20 connections from ordinary roles, such as `app`.
async fn small_server() -> (Backend, Session, Terminal) {
    let builder = Postgres::builder().set("max_connections", 23);
    let backend = Backend::on(builder.start().await).await;
    let mut session = backend.session().await;
    session
        .must("create role app login; grant usage on schema fencegate to app")
        .await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &backend.url.replace("postgres@", "app@"));
    (backend, session, terminal)
}

async fn connections(session: &mut Session) -> u32 {
    let count = session.text("select count(*)::text from pg_stat_activity where usename = 'app'");
    count.await.parse().unwrap()
}

/// 40 jobs would need twice the connections of the server.
#[tokio::test]
async fn all_jobs_run_on_a_server_with_few_connections() {
    let (_backend, _session, terminal) = small_server().await;
    for fence in ["same", "own$i"] {
        let jobs = format!(
            "for i in $(seq 40); do fencegate run {fence} -- sh -c 'sleep 0.1; echo done' 2>> errors & done; wait"
        );
        let done = terminal.run(&jobs);
        let errors = std::fs::read_to_string(terminal.file("errors")).unwrap();
        assert_eq!(done.lines().count(), 40, "{fence}: {errors}");
    }
}

#[tokio::test]
async fn waiting_and_running_jobs_leave_connections_to_others() {
    let (_backend, mut session, terminal) = small_server().await;
    let mut jobs: Vec<Process> = Vec::new();
    for i in 0..30 {
        let fence = if i % 2 == 0 {
            "same".into()
        } else {
            format!("own{i}")
        };
        jobs.push(terminal.start(&format!(
            "fencegate run {fence} -- sh -c 'echo >> begun; exec sleep 600'"
        )));
    }
    let begun = || std::fs::read_to_string(terminal.file("begun")).map_or(0, |text| text.lines().count());
    eventually(CONDITION_TIMEOUT, async || begun() == 16).await;
    eventually(CONDITION_TIMEOUT, async || connections(&mut session).await <= 10).await;
    // Each holder renews its lease in this time, and each waiter polls.
    let observed = Instant::now();
    while observed.elapsed() < Duration::from_secs(11) {
        terminal.run("psql -X $DATABASE_URL -c 'select 1'");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn each_job_has_one_connection() {
    let (_backend, mut session, terminal) = small_server().await;
    let _holder = terminal.start("fencegate run nightly -- sh -c 'touch begun; exec sleep 600'");
    terminal.until("begun").await;
    let waiter = terminal.start("fencegate run nightly -- true");
    eventually(CONDITION_TIMEOUT, async || {
        waiter.log().contains("waiting for nightly")
    })
    .await;
    for _ in 0..20 {
        let connections = connections(&mut session).await;
        assert!(connections <= 2, "{connections}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn job_waits_for_a_server_that_starts_later() {
    let (mut backend, _, terminal) = small_server().await;
    let postgres = backend.postgres.as_mut().unwrap();
    postgres.shut_down().await;
    let error = terminal.fail(69, "fencegate run nightly --wait 100ms -- touch never");
    assert!(error.contains("DATABASE_URL names this database"), "{error}");
    let mut jobs = ["nightly", "reports --once 1h --explicit-token"]
        .map(|options| terminal.start(&format!("fencegate run {options} -- sh -c 'echo >> done'")));
    eventually(CONDITION_TIMEOUT, async || {
        jobs[0].log().contains("still waiting for nightly")
    })
    .await;
    postgres.restart().await;
    for job in &mut jobs {
        assert_eq!(exit_status(job).await, 0, "{}", job.log());
    }
    // A short outage is no news for a job that runs regularly.
    assert_eq!(jobs[1].log(), "");
    assert_eq!(std::fs::read_to_string(terminal.file("done")).unwrap(), "\n\n");
    assert!(!terminal.file("never").exists());
}

/// A job reports an outage that lasts over a minute, so this one must wait for longer.
#[tokio::test]
async fn wait_for_the_holder_does_not_count_toward_an_outage() {
    let mut terminal = Terminal::new();
    let mut backend = Backend::postgres().await;
    terminal.set("DATABASE_URL", &backend.url);
    terminal.acquire("nightly");
    let mut job = terminal.start("fencegate run nightly --once-for 2026-12-25 --wait 10m -- touch done");
    eventually(CONDITION_TIMEOUT, async || {
        job.log().contains("waiting for nightly")
    })
    .await;
    tokio::time::sleep(Duration::from_secs(61)).await;
    let postgres = backend.postgres.as_mut().unwrap();
    postgres.shut_down().await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    postgres.restart().await;
    terminal.run("fencegate lease release nightly --force");
    assert_eq!(exit_status(&mut job).await, 0, "{}", job.log());
    assert!(terminal.file("done").exists());
    assert!(!job.log().contains("still waiting"), "{}", job.log());
}

/// The lock was never acquired, so there is nothing to tell of its release.
#[tokio::test]
async fn waiting_job_reports_an_outage_once() {
    let mut terminal = Terminal::new();
    let mut backend = Backend::postgres().await;
    terminal.set("DATABASE_URL", &backend.url);
    terminal.acquire("nightly");
    let mut job = terminal.start("fencegate run nightly --ttl 1s --wait 20s -- true");
    eventually(CONDITION_TIMEOUT, async || {
        job.log().contains("waiting for nightly")
    })
    .await;
    backend.postgres.as_mut().unwrap().shut_down().await;
    assert_eq!(exit_status(&mut job).await, 69);
    let log = job.log();
    assert_eq!(log.matches("still waiting for nightly").count(), 1, "{log}");
    assert!(!log.contains("not released"), "{log}");
}

#[tokio::test]
async fn nested_runs_in_opposite_order_say_what_they_wait_for() {
    let terminal = Terminal::with_sqlite();
    let nested = |outer: &str, inner: &str| {
        let wait = format!("touch {outer}; while ! test -e {inner}; do sleep 0.05; done");
        let inner = format!("exec fencegate run {inner} -- true");
        terminal.start(&format!("fencegate run {outer} -- sh -c '{wait}; {inner}'"))
    };
    let runs = [nested("a", "b"), nested("b", "a")];
    for (run, holds, waits) in [(&runs[0], "a", "b"), (&runs[1], "b", "a")] {
        let note = format!("waiting for {waits}, which is held by sh on ");
        eventually(CONDITION_TIMEOUT, async || run.log().contains(&note)).await;
        assert!(
            run.log().contains(&format!("Meanwhile it holds {holds}")),
            "{}",
            run.log()
        );
    }
}
