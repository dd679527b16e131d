//! `fencegate uninstall`, while jobs run.

use testkit::{Backend, Postgres, Session, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status};

const SCHEMAS: &str = "select count(*) from pg_namespace where nspname = 'fencegate'";

/// Protects the tables `a` and `b`.
async fn open() -> (Backend, Session, Terminal) {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set_database(&backend.url);
    let mut session = backend.session().await;
    session
        .must(
            "create table a (id int); create table b (id int) partition by range (id);
             create table b1 partition of b for values from (0) to (9);
             select fencegate.protect('a', fence => 'f'), fencegate.protect('b', fence => 'f')",
        )
        .await;
    (backend, session, terminal)
}

/// To drop the schema at once would deadlock with this job: it would hold fencegate's tables, and wait for `b`.
#[tokio::test]
async fn running_job_loses_no_transaction_to_a_deadlock() {
    let (backend, mut session, terminal) = open().await;
    let token = session.acquire("f").await;
    session
        .must("select fencegate.acquire('g', '1h', label => '')")
        .await;
    let mut job = backend.session().await;
    job.must("begin; select from b").await;
    let mut uninstall = terminal.start("fencegate uninstall --force");
    session
        .until("select count(*) > 0 from pg_locks where not granted")
        .await;
    assert_eq!(job.enter("f", &token).await, Ok(true));
    job.must("insert into a values (1); insert into b values (1); commit")
        .await;
    assert_eq!(exit_status(&mut uninstall).await, 0, "{}", uninstall.log());
    for fence in ["f", "g"] {
        let warning = format!("fence \"{fence}\" is still held, and its holder loses the lease");
        assert!(uninstall.log().contains(&warning), "{}", uninstall.log());
    }
    // The schema does not exist.
    assert_eq!(job.enter("f", &token).await, Err("3F000".into()));
    assert_eq!(session.text(SCHEMAS).await, "0");
    session
        .must("insert into a values (1); insert into b values (1)")
        .await;
    assert!(
        terminal
            .run("fencegate uninstall")
            .contains("there is no fencegate")
    );
}

#[tokio::test]
async fn held_lease_stops_it_before_anything_is_removed() {
    let (_backend, mut session, terminal) = open().await;
    terminal.run("fencegate lease acquire f --ttl 1h");
    let error = terminal.fail(1, "fencegate uninstall");
    assert!(
        error.contains("are held: \"f\"") && error.contains("--force"),
        "{error}"
    );
    assert_eq!(
        session.run("call fencegate.uninstall()").await,
        Err("55006".into())
    );
    assert_eq!(session.run("insert into a values (1)").await, Err("ZF003".into()));
    session.expire("f").await;
    terminal.run("fencegate uninstall");
    assert_eq!(session.text(SCHEMAS).await, "0");
}

#[tokio::test]
async fn tables_in_a_protected_schema_are_released() {
    let (_backend, mut session, terminal) = open().await;
    session
        .must("select fencegate.protect_schema('public', fence => 'migrations')")
        .await;
    terminal.run("fencegate uninstall");
    assert_eq!(session.text(SCHEMAS).await, "0");
    session.must("insert into a values (1); drop table a").await;
}

#[tokio::test]
async fn stored_records_are_deleted_on_request_only() {
    let (_backend, mut session, terminal) = open().await;
    terminal.run("fencegate run f -- fencegate write f key value");
    let error = terminal.fail(1, "fencegate uninstall");
    assert!(
        error.contains("1 record") && error.contains("delete_records") && error.contains("--delete-records"),
        "{error}"
    );
    assert_eq!(session.run("insert into a values (1)").await, Err("ZF003".into()));
    terminal.run("fencegate uninstall --delete-records");
    assert_eq!(session.text(SCHEMAS).await, "0");
}

/// Ordinary roles own the schema and the tables. A table of another role stops it before it has begun.
#[tokio::test]
async fn owner_removes_it_without_a_superuser() {
    let server = Postgres::start().await;
    let mut session = Session::open(&server.url()).await;
    session
        .must(
            "create role deploy login; create role other; grant create on database postgres to deploy;
             grant create on schema public to deploy; create table theirs (id int)",
        )
        .await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url().replace("postgres@", "deploy@"));
    terminal.run("fencegate migrate $DATABASE_URL; psql $DATABASE_URL -c 'create table own (id int)'; fencegate protect own --fence f");
    session
        .must("select fencegate.protect('theirs', fence => 'f')")
        .await;
    let error = terminal.fail(1, "fencegate uninstall");
    assert!(
        error.contains("the table theirs belongs to another role"),
        "{error}"
    );
    assert_eq!(
        session.run("insert into own values (1)").await,
        Err("ZF003".into())
    );
    session
        .must("alter role other login; grant usage on schema fencegate to other")
        .await;
    let other = server.url().replace("postgres@", "other@");
    let error = terminal.fail(1, &format!("fencegate uninstall --store {other}"));
    assert!(
        error.contains("connect as a superuser, or as the owner"),
        "{error}"
    );
    session.must("select fencegate.unprotect('theirs')").await;
    terminal.run("psql -v ON_ERROR_STOP=1 $DATABASE_URL -c 'call fencegate.uninstall()'");
    assert_eq!(session.text(SCHEMAS).await, "0");
}

#[tokio::test]
async fn objects_that_use_fencegate_are_named_and_stay() {
    let (_backend, mut session, terminal) = open().await;
    session
        .must(
            "create view held as select name from fencegate.fences;
             create policy guarded on a using (fencegate.is_guarded('f'));
             create table c (name text check (fencegate.is_fence_name(name)), copy fencegate.fences)",
        )
        .await;
    let error = terminal.fail(1, "fencegate uninstall");
    for name in [
        "view held",
        "policy guarded",
        "constraint c_name_check",
        "column copy",
    ] {
        assert!(error.contains(name), "{error}");
    }
    assert_eq!(session.run("insert into a values (1)").await, Err("ZF003".into()));
    session
        .must("drop view held; drop policy guarded on a; drop table c")
        .await;
    terminal.run("fencegate uninstall");
    assert_eq!(session.text(SCHEMAS).await, "0");
}

#[tokio::test]
async fn objects_of_a_role_named_fencegate_are_kept_and_can_be_moved() {
    let (backend, mut session, mut terminal) = open().await;
    session
        .must(
            "create role fencegate login superuser; set role fencegate;
             create table invoice (id serial primary key); insert into invoice default values;
             create view recent as select * from invoice where id > 0 with check option;
             create type color as enum ('red'); create sequence counter;
             create function total() returns int return 1; reset role;
             create or replace function fencegate.revision() returns int language sql as 'select 0'",
        )
        .await;
    // An upgrade changes none of them.
    terminal.run("fencegate migrate");
    let unchanged =
        "select has_function_privilege('public', 'fencegate.total()', 'execute') and reloptions is not null
                       from pg_class where relname = 'recent'";
    assert_eq!(session.must(&format!("select where ({unchanged})")).await, 1);

    session
        .must("create function fencegate.release(invoice int) returns int return 1")
        .await;
    terminal.set_database(&backend.url.replace("postgres@", "fencegate@"));
    let report = terminal.run("! fencegate doctor");
    assert!(
        report.contains("alter role fencegate set search_path = public"),
        "{report}"
    );
    assert!(
        report.contains("alter table fencegate.invoice set schema public"),
        "{report}"
    );

    let error = terminal.fail(1, "fencegate uninstall --delete-records");
    assert_eq!(session.run("insert into a values (1)").await, Err("ZF003".into()));
    let (_, moves) = error.split_once("uninstall again: ").expect(&error);
    session.must(moves).await;
    terminal.run("fencegate uninstall");
    assert_eq!(session.text(SCHEMAS).await, "0");
    let uses_all = "select 'red'::color, nextval('counter'), total(), release(1) from recent";
    assert_eq!(session.must(uses_all).await, 1);
}

#[tokio::test]
async fn table_that_is_created_during_the_removal_stays() {
    let (backend, mut session, terminal) = open().await;
    let mut job = backend.session().await;
    job.must("begin; select from b; create table fencegate.invoice as select 1 as id")
        .await;
    let mut uninstall = terminal.start("fencegate uninstall");
    session
        .until("select count(*) > 0 from pg_locks where not granted")
        .await;
    job.must("commit").await;
    assert_eq!(exit_status(&mut uninstall).await, 1, "{}", uninstall.log());
    assert_eq!(session.must("select from fencegate.invoice").await, 1);
}

#[tokio::test]
async fn migrate_does_not_replace_an_object_with_one_of_its_names() {
    let (_backend, mut session, terminal) = open().await;
    terminal.run("fencegate uninstall");
    session
        .must(
            "create schema fencegate;
             create function fencegate.clock() returns timestamptz return null::timestamptz",
        )
        .await;
    let error = terminal.run("! fencegate migrate 2>&1");
    assert!(error.contains("of yours: function fencegate.clock()"), "{error}");
    session
        .must("alter function fencegate.clock() set schema public")
        .await;
    let log = terminal.run("FENCEGATE_LOG=sqlx::query=debug fencegate migrate 2>&1");
    assert!(
        log.contains("sqlx::query") && !log.contains("create table"),
        "the log has the script"
    );
}

#[tokio::test]
async fn failure_names_the_tables_that_have_lost_their_protection() {
    let (backend, mut session, terminal) = open().await;
    let mut report = backend.session().await;
    report.must("begin; select from fencegate.current_token").await;
    let mut uninstall = terminal.start("fencegate uninstall");
    // A cancellation that coincides with the lock timeout is reported as that, so repeat it.
    let cancel = "select pg_cancel_backend(pid) from pg_locks
        where not granted and relation = 'fencegate.current_token'::regclass";
    eventually(CONDITION_TIMEOUT, async || {
        session.must(cancel).await;
        uninstall.ended().is_some()
    })
    .await;
    assert_ne!(exit_status(&mut uninstall).await, 0);
    let log = uninstall.log();
    assert!(
        log.contains("protection of a, b.") || log.contains("protection of b, a."),
        "{log}"
    );
    session
        .must("insert into a values (1); insert into b values (1)")
        .await;
}
