//! Commands of `fencegate run` that get a signal, and a candidate that is paused.

use testkit::{eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status};

#[test]
fn command_that_exits_with_0_after_sighup_has_not_succeeded() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    let run = "fencegate run nightly --once-for 2026-12-26 --";
    let hung_up = "sh -c 'trap \"exit 0\" HUP; kill -s HUP $PPID; while :; do sleep 0.1; done'";
    terminal.fail(129, &format!("{run} {hung_up}"));
    assert_eq!(terminal.run(&format!("{run} echo ran")), "ran\n");
}

#[tokio::test]
async fn candidate_that_was_paused_while_it_waited_for_a_gateway_acquires_again() {
    let terminal = Terminal::with_gateway(&[]).await;
    let token = terminal.acquire("leader");
    let mut candidate = terminal.start("fencegate run leader --lead --ttl 2s -- touch leads");
    eventually(CONDITION_TIMEOUT, async || {
        candidate.log().contains("waiting for leader")
    })
    .await;
    candidate.stop();
    terminal.run(&format!("fencegate lease release leader --token {token}"));
    // The gateway grants the lease to the candidate, and it expires.
    eventually(CONDITION_TIMEOUT, async || {
        terminal.run("fencegate history leader").contains("touch on")
    })
    .await;
    terminal.run("fencegate run leader --wait 1m -- true");
    candidate.cont();
    assert_eq!(exit_status(&mut candidate).await, 0, "{}", candidate.log());
    assert!(terminal.file("leads").exists());
}
