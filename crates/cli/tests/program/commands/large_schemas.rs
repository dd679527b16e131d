//! The commands beside many tables, partitions, rows and fences.

use testkit::{Postgres, Proxy, Session};

use crate::terminal::{Terminal, exit_status, json};

const PROTECT_ALL: &str = "fencegate protect --all-tables public --mode optional";

const TRIGGERS: &str = "select count(*) from pg_trigger";

/// Returns a server with room for about a thousand locks, on which a few hundred tables are too many.
async fn open() -> (Postgres, Session, Terminal) {
    let server = Postgres::builder().migrated().set("max_connections", 20);
    let server = server.set("max_locks_per_transaction", 16).start().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url());
    let session = Session::open(&server.url()).await;
    (server, session, terminal)
}

/// Runs a statement for each `%1$s` from 1 to `count`.
async fn repeat(session: &mut Session, count: u32, statement: &str) {
    let block = format!(
        "do $$ begin for n in 1..{count} loop execute format('{statement}', n); commit; end loop; end $$"
    );
    session.must(&block).await;
}

async fn create_partitions(session: &mut Session) {
    session
        .must("create table t (id int) partition by list (id)")
        .await;
    repeat(
        session,
        200,
        "create table t%1$s partition of t for values in (%1$s)",
    )
    .await;
}

#[tokio::test]
async fn protection_of_many_partitions_is_undone() {
    let (_server, mut session, terminal) = open().await;
    create_partitions(&mut session).await;
    for removal in ["fencegate unprotect t", "fencegate uninstall"] {
        terminal.run("fencegate protect t --fence f");
        let output = terminal.run(removal);
        assert!(!output.contains("was not protected"), "{output}");
        assert_eq!(session.text(TRIGGERS).await, "0");
    }
}

#[tokio::test]
async fn interrupted_removal_says_so_and_leaves_the_rows_protected() {
    let (server, mut session, terminal) = open().await;
    create_partitions(&mut session).await;
    terminal.run("fencegate protect t --fence f");
    let all = session.text(TRIGGERS).await;
    let error = terminal.fail(1, "fencegate unprotect t1");
    assert!(error.contains("is a partition"), "{error}");
    assert_eq!(session.text(TRIGGERS).await, all);

    let mut reader = Session::open(&server.url()).await;
    reader.must("begin; table t50").await;
    let error = terminal.fail(1, "fencegate unprotect t --lock-timeout 200ms");
    assert!(
        error.contains("has lost some of its triggers") && !error.contains("nothing was changed"),
        "{error}"
    );
    assert_eq!(
        session.run("insert into t1 values (1)").await,
        Err("ZF003".into())
    );
    terminal.run("fencegate protect t --fence f");
    assert_eq!(session.text(TRIGGERS).await, all);
}

#[tokio::test]
async fn table_that_is_dropped_meanwhile_is_skipped() {
    let (server, mut session, terminal) = open().await;
    session
        .must("create table a (); create table b (); create table c (); create table d ()")
        .await;
    let mut application = Session::open(&server.url()).await;
    application.must("begin; insert into a default values").await;
    let mut protect = terminal.start(&format!("{PROTECT_ALL} --lock-timeout 1h"));
    session
        .until("select count(*) > 0 from pg_locks where not granted")
        .await;
    // The command waits for the first of them, and has yet to get to the second.
    application.must("drop table a, b; commit").await;
    assert_eq!(exit_status(&mut protect).await, 0, "{}", protect.log());
    let summary = "2 newly protected, 0 protected already, 0 failed";
    assert!(protect.log().contains(summary), "{}", protect.log());
}

#[tokio::test]
async fn lost_response_to_a_commit_is_an_unknown_outcome() {
    let (server, mut session, mut terminal) = open().await;
    session.must("create table t ()").await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", server.port())).await;
    terminal.set_database(&format!("postgres://postgres@{}/postgres", proxy.addr()));
    for (command, call, is_protected) in [
        (PROTECT_ALL, "fencegate.make_optional", true),
        ("fencegate unprotect t", "fencegate.unprotect", false),
        ("fencegate protect t --fence f", "fencegate.protect", true),
    ] {
        let mut has_called = false;
        let _lost = proxy.cut_on_request(move |bytes| {
            let request = String::from_utf8_lossy(bytes).to_lowercase();
            has_called |= request.contains(call);
            has_called && request.contains("commit")
        });
        let mut command = terminal.start(command);
        assert_eq!(exit_status(&mut command).await, 74, "{}", command.log());
        let has_committed = format!("select (({TRIGGERS}) > 0) = {is_protected}");
        session.until(&has_committed).await;
    }
}

#[tokio::test]
async fn prove_removes_its_triggers_from_many_tables() {
    let (_server, mut session, terminal) = open().await;
    repeat(&mut session, 450, "create table t%s ()").await;
    let output = terminal.run("fencegate prove --test-database postgres -- true 2>&1; test $? = 3");
    assert!(!output.contains("cannot remove"), "{output}");
    assert_eq!(session.text(TRIGGERS).await, "0");
}

#[tokio::test]
async fn prove_reports_triggers_that_it_cannot_remove() {
    let (_server, mut session, terminal) = open().await;
    let keep_triggers = "
        create table t ();
        create function refuse() returns event_trigger language plpgsql as $$ begin raise 'kept'; end $$;
        create event trigger keep on ddl_command_start when tag in ('DROP TRIGGER') execute function refuse()";
    session.must(keep_triggers).await;
    let error = terminal.fail(3, "fencegate prove --test-database postgres -- true");
    assert!(
        error.contains("cannot remove the triggers") && error.contains("kept"),
        "{error}"
    );
}

#[tokio::test]
async fn prove_keeps_one_copy_of_a_statement_for_all_its_rows() {
    let (_server, mut session, terminal) = open().await;
    session
        .must("create table t as select id, 0 as n from generate_series(1, 8000) id")
        .await;
    let job = format!(
        "select max(n) + 1 as n from t \\gset\nupdate t set n = :n where '{:2500}' <> '';",
        ""
    );
    std::fs::write(terminal.file("job.sql"), job).unwrap();
    let measure = "import resource, subprocess, sys; subprocess.run(sys.argv[1:], stdout=open('report', 'w')); \
                   print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024)";
    let prove = "fencegate prove --json --test-database postgres -- psql -Xq -f job.sql $DATABASE_URL";
    let megabytes = terminal.run(&format!("python3 -c \"{measure}\" {prove}"));
    assert!(megabytes.trim().parse::<u32>().unwrap() < 80, "{megabytes}");
    let report = json(&terminal.run("cat report"));
    assert_eq!(report["late_writes"].as_array().unwrap().len(), 8000);
    assert_eq!(
        report["lost_update"]["columns"]["n"],
        serde_json::json!(["0", "1", "1"])
    );
}

#[tokio::test]
async fn long_list_of_leases_is_whole_and_aligned() {
    let (_server, mut session, terminal) = open().await;
    repeat(
        &mut session,
        1100,
        "select fencegate.acquire(''a%s'', ''1 h'', ''läbel'')",
    )
    .await;
    session
        .must("select fencegate.acquire('z, the longest name', '1 h', 'läbel')")
        .await;
    let table = terminal.run("fencegate lease list");
    let column = table.find("HELD BY");
    assert_eq!(
        table.lines().filter(|line| line.find("läbel") == column).count(),
        1101
    );
    let list = json(&terminal.run("fencegate lease list --json"));
    assert_eq!(list.as_array().unwrap().len(), 1101);
}
