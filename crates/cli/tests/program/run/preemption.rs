//! `fencegate run --preempt`.

use testkit::{Backend, Etcd, backend::etcd_url, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status};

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
