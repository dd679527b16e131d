//! Scheduled scripts that start a step with `&`, and do not wait for it.

use rustix::process::Signal;
use testkit::{Backend, Session, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status};

const RUN: &str = "fencegate run nightly --once-for 2026-12-26 --ttl 10m";
const STATE: &str = "select fencegate.run_state('nightly', '2026-12-26Z') || ' ' || count(*) from bill";

/// `step` runs when the script has exited.
async fn open(step: &str) -> (Backend, Session, Terminal) {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    let mut session = backend.session().await;
    session
        .must("create table bill (); select fencegate.protect('bill', mode => 'optional')")
        .await;
    terminal.set_database(&backend.url);
    let job = format!("(while kill -0 $$; do sleep 0.1; done; touch orphaned; {step}) >/dev/null 2>&1 &");
    std::fs::write(terminal.file("job"), job).unwrap();
    (backend, session, terminal)
}

#[tokio::test]
async fn step_writes_before_the_time_is_done() {
    let step = "sleep 0.5; psql -X $DATABASE_URL -c 'insert into bill default values'";
    let (_backend, mut session, terminal) = open(step).await;
    assert_eq!(terminal.run(&format!("{RUN} --grace 1h -- sh job 2>&1")), "");
    assert_eq!(session.text(STATE).await, "done 1");
}

#[tokio::test]
async fn step_has_the_only_connection_of_its_role() {
    let step = "sleep 2; psql -X $DATABASE_URL -c 'insert into bill default values'";
    let (backend, mut session, terminal) = open(step).await;
    session
        .must(
            "create role cron login connection limit 1; grant insert on bill to cron;
             grant usage on schema fencegate to cron",
        )
        .await;
    let (store, url) = (&backend.url, backend.url.replace("postgres@", "cron@"));
    terminal.run(&format!(
        "DATABASE_URL='{url}' {RUN} --store '{store}' --grace 1h -- sh job"
    ));
    assert_eq!(session.text(STATE).await, "done 1");
}

#[tokio::test]
async fn step_with_an_open_session_may_outlast_the_grace_period() {
    connected_step_keeps_its_write("mode => 'optional'").await;
}

#[tokio::test]
async fn step_with_an_open_session_is_seen_without_optional_tables() {
    connected_step_keeps_its_write("fence => 'nightly'").await;
}

async fn connected_step_keeps_its_write(protection: &str) {
    let (_backend, mut session, terminal) = open("").await;
    session
        .must(&format!("select fencegate.protect('bill', {protection})"))
        .await;
    let psql = r"psql -X $DATABASE_URL -c '\! touch connected; until [ -e go ]; do sleep 0.1; done' \
                   -c 'insert into bill default values'";
    std::fs::write(
        terminal.file("job"),
        format!("{psql} & until [ -e connected ]; do sleep 0.1; done"),
    )
    .unwrap();
    let mut run = terminal.start(&format!("{RUN} --grace 0s -- sh job"));
    eventually(CONDITION_TIMEOUT, async || {
        run.log().contains("waiting for psql (")
    })
    .await;
    terminal.run("touch go");
    assert_eq!(exit_status(&mut run).await, 0, "{}", run.log());
    assert_eq!(session.text(STATE).await, "done 1");
}

#[tokio::test]
async fn helper_that_never_exits_is_named_and_left_running() {
    let (_backend, mut session, terminal) = open("").await;
    let job =
        "sleep 600 >/dev/null 2>&1 & echo $! > helper; until grep -q sleep /proc/$!/comm; do sleep 0.1; done";
    std::fs::write(terminal.file("job"), job).unwrap();
    let output = terminal.run(&format!(
        "{RUN} --grace 200ms -- sh job 2>&1 && kill $(cat helper)"
    ));
    assert!(output.contains("has left processes running: sleep ("), "{output}");
    assert_eq!(session.text(STATE).await, "done 0");
}

#[tokio::test]
async fn signal_or_a_lost_lease_stops_the_step_and_leaves_the_time_due() {
    for status in [143, 76] {
        let (backend, mut session, terminal) = open("exec sleep 600").await;
        let mut run = terminal.start(&format!("{RUN} --grace 1h -- sh job"));
        terminal.until("orphaned").await;
        if status == 76 {
            backend.locks.force_release("nightly", None).await.unwrap();
        } else {
            run.signal(Signal::TERM);
        }
        assert_eq!(exit_status(&mut run).await, status, "{}", run.log());
        assert_eq!(session.text(STATE).await, "due 0");
    }
}
