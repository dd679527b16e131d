//! `fencegate run --preempt`.

use testkit::{Backend, Etcd, PgBouncer, backend::etcd_url, eventually, eventually::CONDITION_TIMEOUT};

use super::fenced_or_refused::open;
use crate::terminal::{Terminal, exit_status, json};

async fn repair_passes_the_holder_and_an_earlier_waiter(terminal: &Terminal) {
    let worker = "fencegate run tenant:7 --ttl 10m -- sh -c 'touch begun; exec sleep 600'";
    let mut holder = terminal.start(worker);
    terminal.until("begun").await;
    let waiter = terminal.start(worker);
    eventually(CONDITION_TIMEOUT, async || {
        waiter.log().contains("waiting for tenant:7")
    })
    .await;

    // The repair keeps its own lease.
    let repair = "sh -c 'sleep 1; fencegate write tenant:7 k repaired'";
    let notes = terminal.fail(
        0,
        &format!("fencegate run tenant:7 --preempt 'invoice 9' --wait 30s -- {repair}"),
    );
    assert!(notes.contains("tenant:7 was taken from sh on "), "{notes}");
    assert_eq!(terminal.run("fencegate read tenant:7 k").trim(), "repaired");
    assert_eq!(exit_status(&mut holder).await, 76);
    let history = terminal.run("fencegate history tenant:7");
    assert!(history.contains("invoice 9"), "{history}");
}

#[tokio::test]
async fn repair_takes_the_fence_directly_and_through_a_gateway() {
    let (backend, mut direct) = (Backend::postgres().await, Terminal::new());
    direct.set_database(&backend.url);
    repair_passes_the_holder_and_an_earlier_waiter(&direct).await;
    let gateway = Terminal::with_gateway(&["--allow-force-release"]).await;
    repair_passes_the_holder_and_an_earlier_waiter(&gateway).await;
}

#[tokio::test]
async fn repair_takes_the_fence_in_etcd() {
    let (backend, etcd) = tokio::join!(Backend::postgres(), Etcd::start());
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    terminal.set("FENCEGATE_LOCKS", &etcd_url(&etcd));
    repair_passes_the_holder_and_an_earlier_waiter(&terminal).await;
}

#[tokio::test]
async fn repair_needs_the_right_to_force_a_release_and_a_plain_lock() {
    let terminal = Terminal::with_gateway(&[]).await;
    let token = terminal.acquire("tenant:7");
    let error = terminal.fail(1, "fencegate run tenant:7 --preempt why -- touch begun");
    assert!(error.contains("--allow-force-release"), "{error}");
    assert!(!terminal.file("begun").exists());
    terminal.run(&format!("FENCING_TOKEN={token} fencegate lease release tenant:7"));
    // It has left the queue.
    terminal.run("fencegate run tenant:7 --wait 10s -- true");

    for flag in ["--lead", "--limit 2", "--once 1h", "--once-for 2026-12-26"] {
        let error = terminal.fail(2, &format!("fencegate run tenant:7 --preempt why {flag} -- true"));
        assert!(error.contains("cannot be used with"), "{error}");
    }
}

#[test]
fn program_that_cannot_start_ends_no_lease() {
    let terminal = Terminal::with_sqlite();
    let token = terminal.acquire("import");
    terminal.run(
        r"echo true > plain; echo true > text; printf '#!/bin/hs\n' > typo; printf '#!/bin/sh\r\n' > dos
          printf '#! /bin/sh -e\n' > good; mkdir folder; chmod +x text typo dos good",
    );
    for (program, status) in [
        ("imprt", 127),
        ("good", 127),
        ("./imprt.sh", 127),
        ("./plain", 126),
        ("./folder", 126),
        ("./typo", 126),
        ("./dos", 126),
    ]
    .into_iter()
    .chain(cfg!(target_os = "linux").then_some(("./text", 126)))
    {
        assert_eq!(
            terminal.fail(
                status,
                &format!("fencegate run import --preempt why -- {program}")
            ),
            terminal.fail(status, &format!("fencegate run free -- {program}"))
        );
        terminal.run(&format!("fencegate check import --token {token}"));
    }
    terminal.run("fencegate run import --preempt why -- ./good");
    // A later folder of PATH has a file of this name that may be executed.
    terminal.run("touch folder/good; PATH=folder:.:$PATH fencegate run import --preempt why -- good");
}

#[tokio::test]
async fn repair_that_run_refuses_ends_no_lease() {
    let (backend, mut session, terminal) = open("create table invoice ()").await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 2).await;
    let token = terminal.acquire("billing");
    let repair = "fencegate run billing --preempt why -- true";
    let refusal = terminal.fail(1, &format!("DATABASE_URL={} {repair}", pooler.url()));
    assert!(refusal.contains("pooler"), "{refusal}");
    let damage = "create table ledger (); select fencegate.protect('ledger', 'billing');
                  alter table ledger disable trigger user";
    session.must(damage).await;
    let refusal = terminal.fail(1, repair);
    assert!(refusal.contains("public.ledger"), "{refusal}");
    terminal.run(&format!("fencegate check billing --token {token}"));

    // `run` protects a new table itself.
    session.must("drop table ledger; create table added ()").await;
    terminal.run(repair);
}

#[tokio::test]
async fn denied_release_leaves_the_lock_in_etcd() {
    let (backend, etcd) = tokio::join!(Backend::postgres(), Etcd::start());
    let role = "create role app login; grant usage on schema fencegate to app";
    backend.session().await.must(role).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url.replace("postgres@", "app@"));
    terminal.set("FENCEGATE_LOCKS", &etcd_url(&etcd));
    let token = terminal.acquire("billing");
    for command in [
        "lease release billing --force",
        "run billing --preempt why -- true",
    ] {
        let error = terminal.fail(1, &format!("fencegate {command}"));
        assert!(error.contains("lacks a privilege"), "{error}");
        terminal.run(&format!("fencegate lease renew billing --token {token}"));
    }
}

#[tokio::test]
async fn repair_leaves_the_reservation_of_a_finished_job() {
    let backend = Backend::postgres().await;
    let terminal = Terminal::with_gateway_on(&backend.url, &["--allow-force-release"]).await;
    let job = || terminal.run("fencegate run reminders --once 1h -- echo sent");
    assert_eq!(job(), "sent\n");
    for place in ["", &format!("--store '{}'", backend.url)] {
        let error = terminal.fail(
            75,
            &format!("fencegate run reminders --preempt why {place} -- true"),
        );
        assert!(
            error.contains("fencegate lease release reminders --force"),
            "{error}"
        );
    }
    assert_eq!(job(), "");
}

#[tokio::test]
async fn repair_is_no_job_and_keeps_the_start_of_a_long_reason() {
    let backend = Backend::postgres().await;
    let terminal = Terminal::with_gateway_on(&backend.url, &["--allow-force-release"]).await;
    for (fence, place) in [("a", ""), ("b", &format!("--store '{}'", backend.url))] {
        terminal.acquire(fence);
        let repair = format!("fencegate run {fence} --preempt $(printf %0100000d 0) --wait 30s {place} --");
        terminal.run(&format!("{repair} true"));
        terminal.fail(1, &format!("{repair} false"));
        let history = json(&terminal.run(&format!("fencegate history {fence} --json")));
        for (index, outcome) in ["failed", "released", "forced"].into_iter().enumerate() {
            assert_eq!(history[index]["outcome"], outcome, "{history}");
        }
        assert_eq!(history[2]["force_reason"], "0".repeat(200));
    }
    assert_eq!(json(&terminal.run("fencegate status --json"))["job_count"], 0);
}

/// As in two containers, the holder has the label that the next process of the same id would get.
#[test]
fn repair_takes_the_fence_from_a_process_with_the_same_host_and_id() {
    let terminal = Terminal::with_sqlite();
    let script = r#"fencegate lease acquire sync --label "true on $(uname -n) (fencegate run, process $$)"
        exec fencegate run sync --preempt why --wait 20s -- true"#;
    let notes = terminal.fail(0, script);
    assert!(notes.contains("sync was taken from true on "), "{notes}");
}
