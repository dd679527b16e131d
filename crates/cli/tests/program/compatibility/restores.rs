//! Restores of dumps, as docs/operations/database.md describes them.

use testkit::{Postgres, Session, postgres};

use super::{
    BASELINES, Baseline, V0_1_1, V0_1_3, V0_1_6, V0_1_8, V0_1_9, V0_1_10, V0_1_11, V0_1_14, V0_2_0, V0_3_0,
};
use crate::terminal::Terminal;

const MIX: &str = "a mix of two versions";
const REMEDY: &str = "Restore the backup into an empty database";
const NEW_JOB: &str = "fencegate run --once-for 2026-12-30 restored -- true";

fn terminal_for(server: &Postgres) -> Terminal {
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url());
    terminal.set("AS_APP", &server.url().replace("postgres@", "app@"));
    terminal
}

fn back_up(terminal: &Terminal, flags: &[&str]) {
    let mut dump = postgres::command("pg_dump");
    dump.args(["--format=custom", terminal.variable("DATABASE_URL")])
        .args(flags);
    let output = dump.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    std::fs::write(terminal.file("backup"), output.stdout).unwrap();
}

/// Returns whether `pg_restore` had no errors. It goes on after each of them.
fn restore(terminal: &Terminal, flags: &[&str]) -> bool {
    let mut restore = postgres::command("pg_restore");
    restore
        .args(["--dbname", terminal.variable("DATABASE_URL")])
        .args(flags);
    restore.stdin(std::fs::File::open(terminal.file("backup")).unwrap());
    restore.output().unwrap().status.success()
}

/// Restores a release's backup over its upgraded database. `change` runs before the backup.
async fn restore_after_upgrade(baseline: Baseline, change: &str) -> (Postgres, Session, Terminal) {
    let (server, mut session) = baseline.restore().await;
    session.must(change).await;
    let terminal = terminal_for(&server);
    back_up(&terminal, &[]);
    assert!(
        !terminal.fail(69, "fencegate doctor >&2").contains(MIX),
        "{baseline:?}"
    );
    terminal.run("fencegate migrate");
    restore(&terminal, &["--clean", "--if-exists"]);
    (server, session, terminal)
}

#[track_caller]
fn assert_mix_is_named(terminal: &Terminal, doctors: &[&str]) {
    let error = terminal.fail(1, "fencegate migrate");
    assert!(error.contains(MIX) && error.contains(REMEDY), "{error}");
    for flags in doctors {
        let report = terminal.fail(69, &format!("fencegate doctor {flags} >&2"));
        assert!(report.contains(MIX) && report.contains(REMEDY), "{report}");
        assert!(!report.contains("fencegate migrate"), "{report}");
    }
}

fn remedies(report: &str) -> impl Iterator<Item = &str> {
    report
        .lines()
        .filter_map(|line| line.trim().strip_prefix("do   "))
}

/// Returns the script of the manual, for a `pg_dump` of the server's version.
fn way_out() -> String {
    let page = include_str!("../../../../../docs/operations/database.md");
    let section = page.split("### Restore\n").nth(1).unwrap();
    let script = section.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    let pg_dump = postgres::command("pg_dump");
    script.replace("pg_dump", pg_dump.get_program().to_str().unwrap())
}

#[tokio::test]
async fn clean_restore_of_each_release_is_named() {
    for baseline in BASELINES.into_iter().take_while(|baseline| *baseline != V0_1_8) {
        let (_server, _, terminal) = restore_after_upgrade(baseline, "").await;
        assert_mix_is_named(&terminal, &["--migrate"]);
    }
}

/// No newer object keeps `pg_restore` from dropping those of these releases.
#[tokio::test]
async fn clean_restore_that_leaves_no_mix_is_migrated() {
    for baseline in [V0_1_8, V0_1_9, V0_1_10, V0_1_11, V0_1_14, V0_2_0, V0_3_0] {
        let (_server, mut session, terminal) = restore_after_upgrade(baseline, "").await;
        // The jobs of these dumps have never used their tokens, which is a warning.
        let status = if [V0_2_0, V0_3_0].contains(&baseline) {
            3
        } else {
            0
        };
        terminal.run(&format!(
            "fencegate migrate && (fencegate doctor; test $? = {status}) && {NEW_JOB}"
        ));
        assert_eq!(session.run("delete from invoice").await, Err("ZF003".into()));
    }
}

#[tokio::test]
async fn roles_need_no_new_grant_after_an_upgrade() {
    let (server, mut session) = V0_1_8.restore().await;
    let grants = "
        create role operator login; grant usage on schema fencegate to operator;
        grant select on all tables in schema fencegate to operator;
        grant select on all sequences in schema fencegate to operator;
        grant execute on all functions in schema fencegate to operator";
    session.must(grants).await;
    let mut terminal = terminal_for(&server);
    terminal.run("fencegate migrate");
    let url = server.url().replace("postgres@", "operator@");
    let mut operator = Session::open(&url).await;
    operator.must("select fencegate.require_durable_commit()").await;
    terminal.set("DATABASE_URL", &url);
    back_up(&terminal, &["--schema=fencegate"]);
}

#[tokio::test]
async fn leases_are_renewed_in_a_copy_without_privileges_or_rows() {
    let (server, _) = V0_1_8.restore().await;
    let mut terminal = terminal_for(&server);
    terminal.run("fencegate migrate");
    back_up(&terminal, &[]);
    for flag in ["--no-acl", "--schema-only"] {
        let url = server.create_database().await;
        terminal.set("DATABASE_URL", &url);
        assert!(restore(&terminal, &[flag]));
        terminal.run("fencegate migrate");
        let mut session = Session::open(&url).await;
        session
            .must("grant usage on schema fencegate to app; set role app")
            .await;
        let token = session.acquire("copied").await;
        assert_eq!(session.call("renew", "copied", &token).await, Ok(true), "{flag}");
    }
}

#[tokio::test]
async fn script_of_the_manual_repairs_a_mix_and_keeps_the_data() {
    for baseline in [V0_1_3, V0_1_6] {
        let (_server, mut session, terminal) = restore_after_upgrade(baseline, "").await;
        let rows = "select concat_ws(' ', (select count(*) from invoice),
                                     (select count(distinct (fence, key)) from fencegate.record))";
        let before = session.text(rows).await;
        terminal.run(&way_out());
        let report = terminal.fail(4, "fencegate doctor >&2");
        for remedy in remedies(&report).filter(|remedy| remedy.starts_with("fencegate protect")) {
            terminal.run(remedy.split(';').next().unwrap());
        }
        // The baselines grant the privilege TRIGGER.
        terminal.run(&format!("(fencegate doctor || test $? = 3) && {NEW_JOB}"));
        assert_eq!(session.text(rows).await, before, "{baseline:?}");
        assert_eq!(session.run("delete from invoice").await, Err("ZF003".into()));
        let done = "select (fencegate.done_for('daily') at time zone 'UTC')::date::text";
        assert_eq!(session.text(done).await, "2026-12-26");
    }
}

/// Without rows, each table gets its key back.
#[tokio::test]
async fn mix_without_duplicate_rows_is_named_to_any_role() {
    let truncate = "truncate fencegate.current_token, fencegate.protected_table";
    let (_server, _, terminal) = restore_after_upgrade(V0_1_1, truncate).await;
    assert_mix_is_named(&terminal, &["", "--store $AS_APP"]);
}

/// Upgrades to 0.1.14 and before kept a renamed function, whose name the next migration needs.
#[tokio::test]
async fn restore_without_duplicate_rows_is_a_mix_only_with_a_renamed_function() {
    let truncate = "truncate fencegate.current_token, fencegate.protected_table, fencegate.latest_run";
    let (_server, mut session, terminal) = restore_after_upgrade(V0_1_6, truncate).await;
    session
        .must("create function fencegate.protect_v1(target regclass) returns int return 1")
        .await;
    assert_mix_is_named(&terminal, &["", "--store $AS_APP"]);
    session.must("drop function fencegate.protect_v1").await;
    terminal.run(&format!("fencegate migrate && {NEW_JOB}"));
    assert_eq!(session.run("delete from invoice").await, Err("ZF003".into()));
}

#[tokio::test]
async fn dump_without_data_is_no_mix() {
    for baseline in BASELINES {
        let (server, _) = baseline.restore().await;
        let mut terminal = terminal_for(&server);
        back_up(&terminal, &["--schema-only"]);
        terminal.set("DATABASE_URL", &server.create_database().await);
        assert!(restore(&terminal, &[]));
        terminal.run(&format!(
            "fencegate doctor --migrate && fencegate migrate && {NEW_JOB}"
        ));
    }
}

#[tokio::test]
async fn privileges_are_reported_as_they_are_after_a_restore_without_them() {
    let server = Postgres::builder().durable().start().await;
    let terminal = terminal_for(&server);
    terminal.run("fencegate migrate");
    let mut session = Session::open(&server.url()).await;
    let create = "
        create role app login; create role gateway login;
        grant usage on schema fencegate to app;
        create table invoice (id int primary key); grant all on invoice to gateway;
        create schema billing; grant usage on schema billing to gateway;
        create function billing.pay() returns int return 1";
    session.must(create).await;
    back_up(&terminal, &[]);
    assert!(restore(&terminal, &["--clean", "--no-acl"]));
    session.must("grant usage on schema fencegate to app").await;

    let report = terminal.fail(3, "fencegate doctor >&2");
    assert!(
        report.contains("has lost its privileges") && report.contains("fencegate migrate"),
        "{report}"
    );
    let as_app = "fencegate doctor --store $AS_APP";
    let report = terminal.fail(3, &format!("{as_app} >&2"));
    assert!(!report.contains("call force_release"), "{report}");
    let refusal = terminal.fail(1, "psql $AS_APP -c \"select fencegate.force_release('f')\"");
    assert!(refusal.contains("Run `fencegate migrate`"), "{refusal}");
    assert!(
        terminal
            .run(&format!("fencegate migrate && {as_app}"))
            .contains("but nothing else")
    );

    let grant = "grant execute on function fencegate.force_release to public";
    session.must(grant).await;
    let report = terminal.fail(3, "fencegate doctor >&2");
    assert!(report.contains("may also call force_release"), "{report}");
    terminal.run("fencegate migrate");

    // A grant to one role is no problem.
    let grant = "grant execute on function fencegate.reopen to app; grant update on fencegate.record to app";
    session.must(grant).await;
    let report = terminal.run(as_app);
    assert!(
        report.contains("and also call reopen, change the table record\n"),
        "{report}"
    );

    let grant = "grant usage on schema fencegate to gateway;
                 grant all on all tables in schema fencegate to gateway;
                 grant execute on all routines in schema fencegate to gateway;
                 revoke execute on function billing.pay from public";
    session.must(grant).await;
    let as_gateway = format!(
        "fencegate doctor --store {} --table invoice:fence=f --function billing.pay:fence=f",
        server.url().replace("postgres@", "gateway@")
    );
    let report = terminal.fail(3, &format!("{as_gateway} >&2"));
    for lack in [
        "may not read the table invoice",
        "may not call the function billing.pay",
    ] {
        assert!(report.contains(lack), "{report}");
    }
    for grant in remedies(&report).filter(|remedy| remedy.starts_with("grant ")) {
        session.must(grant).await;
    }
    terminal.run(&as_gateway);
}
