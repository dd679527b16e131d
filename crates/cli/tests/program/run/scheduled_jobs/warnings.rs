//! Mistakes around a job that get one line of warning, and keep their exit status.

use super::machines;
use crate::terminal::Terminal;

#[track_caller]
fn assert_warns(terminal: &Terminal, script: &str, expected: &str) {
    let errors = terminal.fail(0, script);
    assert!(
        errors.contains(expected) && errors.lines().count() == 1,
        "{errors}"
    );
}

fn with_sqlite() -> Terminal {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    terminal
}

#[test]
fn once_warns_if_it_is_interrupted() {
    let terminal = with_sqlite();
    assert_eq!(
        terminal.fail(0, "fencegate run a --once 1h -- fencegate run a -- true"),
        ""
    );
    let job = "sh -c 'trap \"exit 0\" TERM; kill $PPID; while :; do sleep 0.1; done 2> /dev/null'";
    assert_warns(
        &terminal,
        &format!("fencegate run b --once 1h -- {job}"),
        "counts as failed",
    );
}

#[tokio::test]
async fn complete_warns_only_if_it_is_alone_in_its_transaction() {
    let (_backend, [mut terminal, _]) = machines().await;
    terminal.set(
        "COMPLETE",
        "SELECT fencegate.COMPLETE('a', current_setting('fencegate.token'))",
    );
    let run = |day: u32, statements: &str| {
        format!("fencegate run a --once-for 2026-01-0{day} -- psql -X $DATABASE_URL {statements}")
    };
    assert_warns(
        &terminal,
        &run(1, r#"-c "$COMPLETE""#),
        "complete outside a transaction",
    );
    assert_eq!(
        terminal.fail(0, &run(2, r#"-c begin -c "$COMPLETE" -c commit"#)),
        ""
    );
    assert_eq!(
        terminal.fail(0, &run(3, r#"-c "$COMPLETE; create table bill ()""#)),
        ""
    );
}

#[tokio::test]
async fn forced_release_names_the_future_times_that_are_due_again() {
    let (_backend, [postgres, _]) = machines().await;
    let gateway = Terminal::with_gateway(&["--allow-force-release"]).await;
    let by_cli = "fencegate lease release $JOB --force";
    let by_sql = r#"psql -X $DATABASE_URL -c "select fencegate.force_release('$JOB')""#;
    for (job, terminal, release) in [
        ("a", &with_sqlite(), by_cli),
        ("a", &gateway, by_cli),
        ("a", &postgres, by_cli),
        ("b", &postgres, by_sql),
    ] {
        let release = release.replace("$JOB", job);
        let run = |day: &str| terminal.run(&format!("fencegate run {job} --once-for {day} -- echo ran"));
        run("2026-01-01");
        assert_eq!(terminal.fail(0, &release), "");
        run("2099-01-01");
        assert_warns(terminal, &release, "are due again: 2099-01-01T00:00:00Z\n");
        assert_eq!(run("2099-01-01"), "ran\n");
    }
}

#[tokio::test]
async fn forced_release_of_a_crashed_run_names_no_time() {
    let (backend, [terminal, _]) = machines().await;
    let run = "fencegate run a --once-for 2099-01-01 -- echo ran";
    assert_eq!(terminal.run(run), "ran\n");
    let mut session = backend.session().await;
    session
        .must("select fencegate.acquire_once_for('a', '2099-02-01Z')")
        .await;
    session.expire("a").await;
    assert_eq!(terminal.fail(0, "fencegate lease release a --force"), "");
    assert_eq!(terminal.run(run), "");
}
