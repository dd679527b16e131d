//! The schema: by `migrate` and by psql alone, from nothing and from an older version.

use std::{path::Path, time::Duration};

use fencegate::{
    internal::database::{
        schema::{REVISION, SCRIPT},
        sqlite,
    },
    migrate,
};
use sqlx::PgPool;
use testkit::{
    Backend, Postgres, Session,
    eventually::CONDITION_TIMEOUT,
    folder,
    postgres::{command, run},
};

/// Runs a script by psql, with no option but the one that makes errors count. Returns its messages.
fn psql(url: &str, script: &str) -> String {
    let folder = folder("script");
    let file = folder.path().join("script.sql");
    std::fs::write(&file, script).unwrap();
    let mut psql = command("psql");
    psql.args(["-X", "-q", "-v", "ON_ERROR_STOP=1", url]);
    let output = psql.stdin(std::fs::File::open(&file).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn script_is_current() {
    let generator = Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/generate-schema");
    run(std::process::Command::new(generator).arg("--check"));
}

#[tokio::test]
async fn script_installs_the_schema_with_its_grants_and_can_run_again() {
    let server = Postgres::start().await;
    assert_eq!(psql(&server.url(), SCRIPT), "");
    let mut session = Session::open(&server.url()).await;
    let token = session.acquire("f").await;
    assert_eq!(psql(&server.url(), SCRIPT), "");
    assert_eq!(session.call("renew", "f", &token).await, Ok(true));

    session
        .must("create role app login; grant usage on schema fencegate to app")
        .await;
    let as_app = server.url().replace("postgres@", "app@");
    let mut app = Session::open(&as_app).await;
    app.acquire("g").await;
    let forced = app.run("select fencegate.force_release('f')").await;
    assert_eq!(forced, Err("42501".into()));
    // A program may migrate at every start, also if an administrator has done it.
    assert!(psql(&as_app, SCRIPT).contains("is current"));
}

#[tokio::test]
async fn older_script_changes_nothing() {
    let server = Postgres::start().await;
    psql(&server.url(), SCRIPT);
    let older = SCRIPT
        .replace(&format!(":= {};", REVISION), &format!(":= {};", REVISION - 1))
        .replace("return sha256(convert_to(token, 'UTF8'))", "return null::bytea");
    assert!(psql(&server.url(), &older).contains("newer than this script"));
    let mut session = Session::open(&server.url()).await;
    let hashes = "select fencegate.token_hash('x') is not null";
    assert_eq!(session.text(hashes).await, "t");
}

/// Migration tools run the script between statements of their own.
#[tokio::test]
async fn script_leaves_the_settings_of_its_transaction() {
    let server = Postgres::start().await;
    psql(
        &server.url(),
        &format!("begin; {SCRIPT} create table t (); commit"),
    );
    Session::open(&server.url()).await.must("table public.t").await;
}

#[tokio::test]
async fn migrations_at_once_and_on_a_live_database_succeed() {
    let server = Postgres::start().await;
    let pool = PgPool::connect(&server.url()).await.unwrap();
    let (first, second) = tokio::join!(migrate(&pool), migrate(&pool));
    first.unwrap();
    second.unwrap();
    // A transaction that has entered a fence does not stop it.
    let mut session = Session::open(&server.url()).await;
    let token = session.acquire("f").await;
    session
        .must("create table t (n int); select fencegate.protect('t', fence => 'f')")
        .await;
    session.begin("read committed").await;
    session.enter("f", &token).await.unwrap();
    session.must("insert into t values (1)").await;
    tokio::time::timeout(CONDITION_TIMEOUT, migrate(&pool))
        .await
        .unwrap()
        .unwrap();
    session.must("insert into t values (1); commit").await;
}

#[tokio::test]
async fn script_with_nothing_to_do_takes_no_lock_that_another_transaction_waits_for() {
    let server = Postgres::start().await;
    let mut session = Session::open(&server.url()).await;
    session.must(SCRIPT).await;
    session
        .must("create table t (n int); select fencegate.protect('t', fence => 'f')")
        .await;
    session.must("begin").await;
    session.must(SCRIPT).await;
    let strong_locks = "select string_agg(relation::regclass || ' ' || mode, ', ') from pg_locks
                         where pid = pg_backend_pid() and mode !~ '^(AccessShare|Row)'";
    assert_eq!(session.value(strong_locks).await, None);
}

#[tokio::test]
async fn renewal_does_not_wait_for_a_view() {
    let backend = Backend::postgres().await;
    let lease = backend.locks.acquire("f", Duration::from_secs(60)).await.unwrap();
    let mut upgrade = backend.session().await;
    upgrade
        .must("begin; alter view fencegate.fences reset (check_option)")
        .await;
    let renewed = tokio::time::timeout(CONDITION_TIMEOUT, lease.renew()).await;
    assert!(matches!(renewed, Ok(Ok(_))), "{renewed:?}");
}

/// An upgrade by logical replication begins with such a dump.
#[tokio::test]
async fn dump_without_data_is_migrated() {
    let server = Postgres::start().await;
    let (original, copy) = (server.create_database().await, server.create_database().await);
    migrate(&PgPool::connect(&original).await.unwrap()).await.unwrap();
    psql(&copy, &run(command("pg_dump").args(["--schema-only", &original])));
    migrate(&PgPool::connect(&copy).await.unwrap()).await.unwrap();

    // The numbers of deleted fences are not granted again.
    let mut session = Session::open(&copy).await;
    let first = session.acquire("f").await;
    assert_eq!(session.call("release", "f", &first).await, Ok(true));
    session
        .until("select fencegate.delete_idle_fences('0 s') = 1")
        .await;
    assert!(session.acquire("f").await.number() > first.number());
}

/// Rails creates its test database from such a dump.
#[tokio::test]
async fn dump_without_data_keeps_all_protections() {
    let server = Postgres::start().await;
    let (original, copy) = (server.create_database().await, server.create_database().await);
    psql(&original, SCRIPT);
    psql(
        &original,
        "create table whole (n int); create table child () inherits (whole);
         create table updated (n int); create table job (name text); create table bill (tenant int);
         create table tree (name text) partition by list (name); create table leaf partition of tree default;
         create schema old; create schema free;
         select fencegate.protect('whole', 'f'), fencegate.protect('updated', 'f', operations => 'update'),
                fencegate.protect('job', null, 'name', 'report', 'insert, update'),
                fencegate.protect('bill', null, 'tenant', fence_prefix => 'tenant:'),
                fencegate.protect('tree', null, 'name', operations => 'update, delete'),
                fencegate.protect_schema('old', 'it''s'), fencegate.protect_schema('free', 'f'),
                fencegate.unprotect_schema('free');
         select set_config('fencegate.token', fencegate.acquire('it''s'), false);
         alter schema old rename to app",
    );
    let dump = run(command("pg_dump").args(["--schema-only", "--no-owner", "--no-privileges", &original]));
    psql(&copy, &dump);
    assert_eq!(psql(&copy, SCRIPT), "");

    let tables = "select jsonb_agg(to_jsonb(p) - 'relation' order by table_name)::text
                    from fencegate.protected_table p";
    let expected = Session::open(&original).await.text(tables).await;
    let mut session = Session::open(&copy).await;
    assert_eq!(session.text(tables).await, expected);
    assert_eq!(
        session.must("select from fencegate.broken_protections()").await,
        0
    );
    for sql in ["insert into child values (1)", "create table app.t ()"] {
        assert_eq!(session.run(sql).await, Err("ZF003".into()), "{sql}");
    }
    session.must("create table free.t ()").await;
}

/// The text of a changed function is applied to databases that have an older one.
#[tokio::test]
async fn functions_are_applied_again() {
    let server = Postgres::start().await;
    let pool = PgPool::connect(&server.url()).await.unwrap();
    migrate(&pool).await.unwrap();
    let mut session = Session::open(&server.url()).await;
    session.must("create or replace function fencegate.token_hash(token text) returns bytea language sql return null::bytea").await;
    migrate(&pool).await.unwrap();
    session.acquire("f").await;
}

#[test]
fn every_migration_of_sqlite_is_applied() {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/migrations/sqlite"));
    assert_eq!(files.unwrap().count(), sqlite::migrations().iter().count());
}
