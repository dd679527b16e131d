//! `fencegate history`, and what `fencegate run` leaves there.

use serde_json::{Value, json};
use testkit::{Backend, Etcd, backend::etcd_url, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status, json as parse_json};

/// Returns outcome and exit code of each lease, the newest first.
fn outcomes(terminal: &Terminal, fence: &str) -> Value {
    let history = parse_json(&terminal.run(&format!("fencegate history {fence} --json")));
    let entries = history.as_array().unwrap().iter();
    entries
        .map(|entry| json!([entry["outcome"], entry["exit_code"]]))
        .collect()
}

#[tokio::test]
async fn each_run_is_kept_with_its_exit_status_also_with_etcd() {
    let (backend, etcd) = tokio::join!(Backend::postgres(), Etcd::start());
    let [mut on_postgres, mut on_etcd] = [Terminal::new(), Terminal::new()];
    on_postgres.set_database(&backend.url);
    on_etcd.set_database(&backend.url);
    on_etcd.set("FENCEGATE_LOCKS", &etcd_url(&etcd));
    let terminals = [
        Terminal::with_sqlite(),
        Terminal::with_gateway(&[]).await,
        on_postgres,
        on_etcd,
    ];
    for (index, terminal) in terminals.iter().enumerate() {
        let fence = format!("nightly{index}");
        let (run, history) = (
            format!("fencegate run {fence}"),
            format!("fencegate history {fence}"),
        );
        terminal.fail(127, &format!("{run} -- ./missing.sh"));
        terminal.fail(7, &format!("{run} -- sh -c 'exit 7'"));
        let error = terminal.fail(1, &format!("{history} --expect 25h"));
        assert!(error.contains("the history has no success"), "{fence}: {error}");

        terminal.run(&format!("{run} -- true"));
        terminal.fail(137, &format!("{run} -- sh -c 'kill -s KILL $$'"));
        let error = terminal.fail(76, &format!("{run} --max-hold 300ms -- sleep 600"));
        assert!(error.contains("held for --max-hold 300ms"), "{fence}: {error}");
        let expected = json!([["failed", 76], ["failed", 137], ["released", 0], ["failed", 7]]);
        assert_eq!(outcomes(terminal, &fence), expected, "{fence}");

        // The success counts although it is not among the listed leases.
        let table = terminal.run(&format!("{history} --expect 25h --limit 1"));
        assert_eq!(table.lines().count(), 2, "{table}");
        assert!(table.contains("failed, exit status 76  sleep on "), "{table}");
        let error = terminal.fail(1, &format!("{history} --expect 100ms"));
        assert!(error.contains("the last success was "), "{fence}: {error}");
        terminal.fail(1, "fencegate history misspelt --expect 25h");
    }
}

#[tokio::test]
async fn history_of_a_name_covers_its_slots() {
    let (backend, mut on_postgres) = (Backend::postgres().await, Terminal::new());
    on_postgres.set_database(&backend.url);
    for terminal in [
        Terminal::with_sqlite(),
        Terminal::with_gateway(&[]).await,
        on_postgres,
    ] {
        for other in ["export.slot-x", "export.slot-1.slot-1", "exports"] {
            terminal.run(&format!("fencegate run {other} -- true"));
        }
        terminal.fail(7, "fencegate run export --limit 2 -- sh -c 'exit 7'");
        terminal.fail(1, "fencegate history export --expect 1h");
        terminal.run("fencegate run export.slot-2 -- true");
        let table = terminal.run("fencegate history export --expect 1h");
        let fences: Vec<_> = table.lines().filter_map(|line| line.split(' ').next()).collect();
        assert!(matches!(fences[..], ["FENCE", "export.slot-2", _]), "{table}");
    }
}

#[tokio::test]
async fn runs_that_lose_their_lease_are_no_success() {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set_database(&backend.url);
    terminal.fail(
        76,
        "fencegate run nightly -- fencegate lease release nightly --force",
    );
    let mut paused = terminal.start("fencegate run nightly --ttl 1s -- sh -c 'touch begun; exec sleep 600'");
    terminal.until("begun").await;
    paused.stop();
    let _successor = terminal.start("fencegate run nightly -- sh -c 'touch taken; exec sleep 600'");
    terminal.until("taken").await;
    paused.cont();
    assert_eq!(exit_status(&mut paused).await, 76);
    let expected = json!([["held", null], ["expired", null], ["forced", null]]);
    assert_eq!(outcomes(&terminal, "nightly"), expected);
    assert!(
        terminal
            .run("fencegate history nightly")
            .contains("expired, taken over")
    );
    // Also if nobody reads the table.
    terminal.run("mkfifo pipe; true < pipe & exec > pipe; wait; ! fencegate history nightly --expect 1h");
}

#[tokio::test]
async fn max_hold_frees_the_fence_of_a_job_that_ignores_sigterm() {
    let terminal = Terminal::with_sqlite();
    let work = "sh -c 'trap \"\" TERM; touch begun; sleep 600'";
    let hanging = format!("fencegate run nightly --ttl 1s --max-hold 2s --grace 10m -- {work}");
    let mut hanging = terminal.start(&hanging);
    terminal.until("begun").await;
    eventually(CONDITION_TIMEOUT, async || {
        hanging.log().contains("--max-hold 2s")
    })
    .await;
    terminal.run("fencegate run nightly --wait 30s -- true");
    assert!(hanging.ended().is_none());

    terminal.run("fencegate run quick --max-hold 10m -- true");
    terminal.fail(
        76,
        "fencegate run nested -- fencegate run nested --max-hold 100ms -- sleep 600",
    );
}

#[test]
fn zero_and_negative_values_are_refused_by_name() {
    let terminal = Terminal::new();
    for (verb, flag, unit, rest) in [
        ("run", "--limit", "", "-- true"),
        ("run", "--max-hold", "s", "-- true"),
        ("run", "--once", "s", "-- true"),
        ("history", "--expect", "h", ""),
        ("history", "--limit", "", ""),
    ] {
        for value in [" 0", " -1", "=-1"] {
            let error = terminal.fail(2, &format!("fencegate {verb} a {flag}{value}{unit} {rest}"));
            let has_rule = error.contains("above zero") || error.contains("is not in 1..=");
            assert!(error.contains(&format!("for '{flag} ")) && has_rule, "{error}");
        }
    }
}
