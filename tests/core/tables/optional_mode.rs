//! Optional mode: a write needs no token, but each token that it has must be current.
//!
//! The other files of this folder try the ways to write in this mode, too.

use testkit::{Backend, Session, session::ISOLATION_LEVELS};

use super::{login_hashes::open, protected_tables::with};

const INSERT: &str = "insert into t values (1)";

/// Opens a session with these tokens, as under `fencegate run`.
async fn job(backend: &Backend, tokens: &str) -> Session {
    let mut session = backend.session().await;
    session.must(&format!("set fencegate.token = '{tokens}'")).await;
    session
}

#[tokio::test]
async fn stale_statement_writes_no_rows_to_a_new_child_or_through_a_trigger() {
    let (backend, mut owner) = open().await;
    let create = "
        create table child () inherits (t); insert into child values (1);
        create function route() returns trigger language plpgsql
            as 'begin insert into child values (new.n); return null; end';
        create trigger route before insert on t for each row execute function route()";
    owner.must(create).await;
    let stale = owner.take("f").await.expose();
    let current = owner.take("f").await.expose();
    for write in ["update t set n = 2", "insert into t values (2)", "delete from t"] {
        let refused = job(&backend, &stale).await.run(write).await;
        assert_eq!(refused, Err("ZF001".into()), "{write}");
    }
    job(&backend, &current)
        .await
        .must("insert into t values (3)")
        .await;
    owner.must("insert into t values (4)").await;
    assert_eq!(
        owner.text("select array_agg(n order by n) from t").await,
        "{1,3,4}"
    );
}

#[tokio::test]
async fn every_token_of_a_write_must_be_current() {
    let (backend, mut application) = open().await;
    let stale = application.take("f").await.expose();
    let f = application.take("f").await.expose();
    let g = application.take("g").await.expose();
    for (tokens, expected) in [
        (String::new(), Ok(0)),
        (f.clone(), Ok(0)),
        (format!("{g} {f}"), Ok(0)),
        (format!("{g} required"), Ok(0)),
        (stale.clone(), Err("ZF001")),
        (format!("{g} {stale}"), Err("ZF001")),
        (format!("{stale} {f}"), Err("ZF001")),
        (format!("9-{}", "0".repeat(32)), Err("ZF001")),
        ("test".into(), Err("ZF001")),
        ("required".into(), Err("ZF003")),
    ] {
        let written = job(&backend, &tokens).await.run(INSERT).await;
        assert_eq!(written, expected.map_err(str::to_owned), "{tokens}");
    }
    assert_eq!(application.run("table t").await, Ok(4));
}

#[tokio::test]
async fn takeover_ends_the_open_write_of_a_job_and_spares_the_application() {
    let (backend, mut application) = open().await;
    let mut successor = backend.session().await;
    for isolation in ISOLATION_LEVELS {
        let mut stalled = job(&backend, &successor.take("f").await.expose()).await;
        stalled.begin(isolation).await;
        stalled.must(INSERT).await;
        application.must("begin; insert into t values (2)").await;
        successor.take("f").await;
        stalled.assert_terminated().await;
        application.must("commit").await;
    }
    assert_eq!(application.text("select array_agg(n) from t").await, "{2,2,2}");
}

#[tokio::test]
async fn earlier_write_does_not_excuse_a_stale_one() {
    let (backend, mut successor) = open().await;
    for before in [
        "insert into t values (0)",
        "begin; insert into t values (0); commit; begin",
        "begin; savepoint s; insert into t values (0); rollback to s",
        "begin; do $$ begin insert into t values (0); raise 'undo'; exception when others then end $$",
    ] {
        let mut stalled = job(&backend, &successor.take("f").await.expose()).await;
        stalled.must(before).await;
        successor.take("f").await;
        assert_eq!(stalled.run(INSERT).await, Err("ZF001".into()), "{before}");
    }
    assert_eq!(successor.run("select from t where n = 1").await, Ok(0));
}

#[tokio::test]
async fn token_that_is_added_in_a_transaction_is_checked() {
    let (backend, mut holder) = open().await;
    let stale = holder.take("f").await.expose();
    let f = holder.take("f").await.expose();
    // The last one looks like a longer token that ends with the checked one.
    for tokens in [format!("{stale} {f}"), format!("{f} {stale}"), format!("1{f}")] {
        let mut session = job(&backend, &f).await;
        let write = format!("begin; {INSERT}; set local fencegate.token = '{tokens}'");
        session.must(&write).await;
        assert_eq!(session.run(INSERT).await, Err("ZF001".into()), "{tokens}");
    }
}

#[tokio::test]
async fn lifted_table_does_not_excuse_a_write_to_another_one() {
    let (backend, mut holder) = open().await;
    let create = "create table u (n int); select fencegate.protect('u', mode => 'optional')";
    holder.must(create).await;
    let stale = holder.take("f").await.expose();
    holder.take("f").await;
    for (tokens, code) in [(stale.as_str(), "ZF001"), ("required", "ZF003")] {
        let mut session = job(&backend, tokens).await;
        let lifted = format!("begin; select fencegate.lift_protection('t'); {INSERT}");
        session.must(&lifted).await;
        assert_eq!(session.run("insert into u values (1)").await, Err(code.into()));
    }
}

#[tokio::test]
async fn write_after_a_restart_needs_a_renewal() {
    let (mut backend, mut holder) = open().await;
    let token = holder.acquire("f").await;
    backend.postgres.as_mut().unwrap().restart().await;
    let mut session = job(&backend, &token.expose()).await;
    // At read committed, the write would wait for the renewal.
    session.begin("repeatable read").await;
    assert_eq!(session.run(INSERT).await, Err("ZF002".into()));
    session.must("rollback").await;
    let mut holder = backend.session().await;
    assert_eq!(holder.call("renew", "f", &token).await, Ok(true));
    session.must(INSERT).await;
}

#[tokio::test]
async fn role_needs_no_grant_and_can_require_a_token() {
    let (backend, mut owner) = open().await;
    let roles = "create role web login; create role cron login; grant insert on t to web, cron;
                 alter role cron set fencegate.token = 'required'";
    owner.must(roles).await;
    let token = owner.acquire("f").await.expose();
    let with_token = format!("?options=-c%20fencegate.token%3D{token}");
    for (role, options, expected) in [
        ("web@", "", Ok(0)),
        ("cron@", "", Err("ZF003".into())),
        ("cron@", &with_token, Ok(0)),
    ] {
        let mut session = Session::open(&(backend.url.replace("postgres@", role) + options)).await;
        assert_eq!(session.run(INSERT).await, expected, "{role}");
    }
    assert_eq!(owner.run("table t").await, Ok(2));
}

#[tokio::test]
async fn parent_weakens_no_protection_that_a_table_under_it_has_by_itself() {
    let mut table = with(
        "create table parent (n int); create table plain () inherits (parent);
         create table own () inherits (parent); create table lost () inherits (parent);
         select fencegate.protect('own', 'f'), fencegate.protect('lost', 'f');
         drop trigger fencegate_statement on lost; drop trigger fencegate_row_insert on lost;
         drop trigger fencegate_row_update on lost; drop trigger fencegate_row_delete on lost;
         create table whole (n int) partition by list (n); create table part (n int);
         select fencegate.protect('part', 'f'); alter table whole attach partition part default",
    )
    .await;
    let modes = "select string_agg(table_name || ' ' || mode, ', ' order by table_name)
                   from fencegate.protections()";
    let protect = |name| format!("select fencegate.protect('{name}', mode => 'optional')");
    table.session.must(&protect("parent")).await;
    assert_eq!(table.session.run(&protect("whole")).await, Err("22023".into()));
    assert_eq!(
        table.session.text(modes).await,
        "lost enforce, own enforce, parent optional, part enforce, plain optional"
    );
    table.needs_f("insert into own values (1)").await;
    table.needs_f("insert into whole values (1)").await;

    // What a table has from its parent changes together with the parent.
    let enforce = "select fencegate.protect('parent', 'f'), fencegate.protect('whole', 'f')";
    table.session.must(enforce).await;
    table.session.must(&protect("parent")).await;
    table.session.must(&protect("whole")).await;
    let writes = "insert into plain values (1); insert into part values (1)";
    table.session.must(writes).await;
}

#[tokio::test]
async fn lost_protection_has_a_remedy_that_keeps_the_mode() {
    let (backend, mut owner) = open().await;
    for change in [
        "alter table t disable trigger fencegate_statement",
        "drop trigger fencegate_row_update on t",
        "drop table t; create table t (n int)",
    ] {
        owner.must(change).await;
        let remedy = owner
            .text("select remedy from fencegate.lost_protections()")
            .await;
        assert_eq!(
            remedy,
            "select fencegate.protect('public.t', mode => 'optional');"
        );
        owner.must(&remedy).await;
        assert_eq!(owner.run("select fencegate.lost_protections()").await, Ok(0));
        let written = job(&backend, "test").await.run(INSERT).await;
        assert_eq!(written, Err("ZF001".into()), "{change}");
    }
}

#[tokio::test]
async fn stale_token_moves_nothing_out_of_a_protected_schema() {
    let (backend, mut holder) = open().await;
    let schemas = "create schema archive; create table archive.note (); create type mood as enum ();
                   create procedure move() language plpgsql
                       as $$ begin alter table t set schema archive; end $$;
                   select fencegate.protect_schema('public', 'f')";
    holder.must(schemas).await;
    let stale = holder.take("f").await.expose();
    let current = holder.take("f").await.expose();
    for change in [
        "alter table t set schema archive",
        "alter type mood set schema archive",
        "call move()",
    ] {
        for (tokens, expected) in [
            (stale.as_str(), Err("ZF001".into())),
            (&current, Ok(0)),
            ("required", Ok(0)),
        ] {
            let mut job = job(&backend, tokens).await;
            assert_eq!(
                job.run(&format!("begin; {change}; rollback")).await,
                expected,
                "{change}"
            );
        }
    }
    job(&backend, &stale)
        .await
        .must("alter table archive.note add column text text")
        .await;
}
