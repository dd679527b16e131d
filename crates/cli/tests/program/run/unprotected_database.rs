//! Without a protected table, `fencegate run` is only a lock, and says so where that is no noise.

use testkit::{Backend, Postgres};

use crate::terminal::Terminal;

const NOTE: &str = "no table is protected";

async fn open() -> (Backend, Terminal) {
    let backend = Backend::on(Postgres::builder().durable().migrated().start().await).await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    (backend, terminal)
}

#[tokio::test]
async fn first_run_and_a_terminal_are_told_that_nothing_is_fenced() {
    let (backend, terminal) = open().await;
    let gateway = Terminal::with_gateway_on(&backend.url, &[]).await;
    let through_gateway = format!("remote --gateway {}", gateway.variable("FENCEGATE_GATEWAY"));
    for job in ["rsync", &through_gateway] {
        let run = format!("fencegate run {job} -- true 2>&1");
        let first = terminal.run(&run);
        assert!(
            first.contains(NOTE) && first.contains("fencegate protect"),
            "{first}"
        );
        assert_eq!(terminal.run(&run), "");
    }
    let on_terminal = |run: &str| terminal.run(&format!("script -qec 'fencegate run {run}' /dev/null"));
    assert!(on_terminal("rsync -- true").contains(NOTE));
    assert_eq!(on_terminal("backup --explicit-token -- true"), "");
    assert!(terminal.run("fencegate doctor; true").contains(NOTE));
}

#[tokio::test]
async fn lost_lease_does_not_point_to_refused_writes() {
    let (_backend, terminal) = open().await;
    terminal.run("fencegate run rsync -- true");
    let run = "fencegate run rsync -- sh -c 'fencegate lease release rsync --force; sleep 600'";
    let error = terminal.fail(76, run);
    assert!(
        error.contains("No table is protected") && !error.contains("Refused writes"),
        "{error}"
    );
}

#[tokio::test]
async fn protected_table_or_schema_ends_the_note() {
    for protection in [
        "create table bill (); select fencegate.protect('bill', 'other')",
        "select fencegate.protect_schema('public', 'other')",
    ] {
        let (backend, terminal) = open().await;
        backend.session().await.must(protection).await;
        assert_eq!(terminal.run("fencegate run rsync -- true 2>&1"), "");
        assert!(!terminal.run("fencegate doctor; true").contains(NOTE));
    }
}
