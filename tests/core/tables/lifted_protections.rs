//! `lift_protection`: a table's owner writes without a token, in one transaction.

use testkit::{Backend, Session, session::ISOLATION_LEVELS};

const LIFT: &str = "select fencegate.lift_protection('t')";
const WRITE: &str = "insert into t values (1)";

/// Returns sessions of the tables' owner, and of a role that may only write to them.
async fn owner_and_app(backend: &Backend) -> (Session, Session) {
    let setup = "create role owner login; create role app login;
        grant usage on schema fencegate to owner, app; grant create on schema public to owner, app;
        set role owner;
        create table t (n int);
        create table tree (fence text) partition by list (fence); create table leaf partition of tree default;
        select fencegate.protect('t', 'f'), fencegate.protect('tree', fence_column => 'fence');
        grant select, insert, update, delete, truncate on t, tree to app";
    backend.session().await.must(setup).await;
    let open = async |login: &str| Session::open(&backend.url.replace("postgres@", login)).await;
    (open("owner@").await, open("app@").await)
}

async fn assert_fails(session: &mut Session, sql: &str, sqlstate: &str) {
    assert_eq!(session.run(sql).await, Err(sqlstate.into()), "{sql}");
    session.must("rollback").await;
}

#[tokio::test]
async fn owner_writes_without_a_token_and_is_recorded() {
    let backend = Backend::postgres().await;
    let (mut owner, mut app) = owner_and_app(&backend).await;
    let repair =
        "select fencegate.lift_protection(name, 'repair') from unnest('{t,t,tree}'::regclass[]) name;
        truncate t, tree; insert into t values (1); insert into leaf values ('a'), ('b'), (null);
        update tree set fence = 'c' where fence = 'a'; delete from tree where fence = 'b'; commit";
    for isolation in ISOLATION_LEVELS {
        owner.begin(isolation).await;
        owner.must(repair).await;
        assert_eq!(app.must("select from t, tree").await, 2);
    }
    let records = "select from fencegate.lifted_protection
        where (table_name, role, login, reason) = ('public.t', 'owner', 'owner', 'repair')";
    assert_eq!(app.must(records).await, ISOLATION_LEVELS.len());
    for table in ["lifted_protection", "lift_request"] {
        assert_fails(&mut owner, &format!("delete from fencegate.{table}"), "42501").await;
    }
}

#[tokio::test]
async fn lift_covers_one_table_in_one_transaction() {
    let backend = Backend::postgres().await;
    let (mut owner, mut app) = owner_and_app(&backend).await;
    owner.must(&format!("begin; {LIFT}; {WRITE}")).await;
    assert_fails(&mut app, WRITE, "ZF003").await;
    assert_fails(&mut owner, "truncate tree", "ZF006").await;
    owner
        .must(&format!("begin; savepoint s; {LIFT}; rollback to s"))
        .await;
    assert_fails(&mut owner, WRITE, "ZF003").await;
    // Transactions in one message have the same start time.
    owner
        .must(&format!(
            "begin; {LIFT}; commit; begin; select pg_current_xact_id()"
        ))
        .await;
    assert_fails(&mut owner, WRITE, "ZF003").await;

    // A record from a dump of another server has the ID of this transaction.
    app.must("begin").await;
    let id = app.text("select pg_current_xact_id()::text").await;
    let restore = format!("update fencegate.lifted_protection set transaction = '{id}'");
    backend.session().await.must(&restore).await;
    assert_fails(&mut app, WRITE, "ZF003").await;
}

#[tokio::test]
async fn other_role_cannot_forge_a_lift() {
    let backend = Backend::postgres().await;
    let (mut owner, mut app) = owner_and_app(&backend).await;
    app.must(&format!(
        "create table mine ();
         create function forge() returns int language sql begin atomic {LIFT}; {WRITE} returning n; end;
         create materialized view bait as select forge() with no data"
    ))
    .await;
    for (sql, sqlstate) in [
        (LIFT, "42501"),
        ("insert into fencegate.lifted_protection default values", "42501"),
        (
            "insert into fencegate.lift_request values ('t'::regclass, 'public.t')",
            "44000",
        ),
        (
            "insert into fencegate.lift_request values ('mine'::regclass, 'public.t')",
            "44000",
        ),
        (
            "update fencegate.lift_request set relation = 't'::regclass",
            "42501",
        ),
        ("select fencegate.lift_protection('mine'); truncate t", "ZF003"),
    ] {
        assert_fails(&mut app, sql, sqlstate).await;
    }
    let mut admin = backend.session().await;
    assert_fails(&mut admin, "refresh materialized view bait", "42501").await;

    owner
        .must("begin isolation level repeatable read; select 1")
        .await;
    admin.must("alter table t owner to postgres").await;
    assert_fails(&mut owner, LIFT, "42501").await;
    assert_eq!(admin.must("select from t").await, 0);
    assert_eq!(admin.must("select from fencegate.lifted_protection").await, 0);
}

#[tokio::test]
async fn lift_in_a_protected_schema_needs_the_token_of_the_schema() {
    let backend = Backend::postgres().await;
    let (mut owner, _) = owner_and_app(&backend).await;
    let protect = "select fencegate.protect_schema('public', 'migrations')";
    backend.session().await.must(protect).await;
    for sql in [WRITE, "alter table t add column more int"] {
        assert_fails(&mut owner, &format!("{LIFT}; {sql}"), "ZF003").await;
    }
    let token = owner.acquire("migrations").await;
    owner.must("begin").await;
    owner.enter("migrations", &token).await.unwrap();
    owner.must(&format!("{LIFT}; {WRITE}; commit")).await;
}

#[tokio::test]
async fn lift_covers_a_partition_that_its_transaction_adds() {
    let backend = Backend::postgres().await;
    let (mut owner, mut app) = owner_and_app(&backend).await;
    let lift = "select fencegate.lift_protection('tree')";
    let write = "insert into added values ('a')";
    owner
        .must(&format!(
            "begin; {lift}; create table part partition of tree for values in ('a') partition by list (fence);
             create table added partition of part default; {write}; insert into tree values ('a');
             grant insert on added to app; commit"
        ))
        .await;
    assert_fails(&mut owner, write, "ZF003").await;
    owner.must(&format!("begin; {lift}")).await;
    assert_fails(&mut app, write, "ZF003").await;

    // The owner could not have lifted this partition.
    let foreign = "create table theirs (like tree); grant insert on theirs to owner;
        alter table tree attach partition theirs for values in ('b')";
    backend.session().await.must(foreign).await;
    assert_fails(&mut owner, "insert into theirs values ('b')", "ZF003").await;
}
