//! A remedy in SQL reaches databases of earlier releases: their functions and triggers are replaced, or named.

use fencegate::internal::database::schema::SCRIPT;
use testkit::{Postgres, Session, postgres};

use super::{BASELINES, V0_1_1, V0_1_2, V0_2_0};
use crate::terminal::Terminal;

const OUTDATED: &str = "select coalesce(string_agg(relation::text, ' ' order by relation::text), '') from fencegate.outdated_protections()";

fn terminal_for(server: &Postgres) -> Terminal {
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url());
    terminal
}

/// The schema without its rows and comments. The order of columns and rights is that of the migrations.
fn definitions(url: &str) -> String {
    let dump = postgres::run(postgres::command("pg_dump").args(["--schema-only", "--schema=fencegate", url]));
    let lines = dump
        .lines()
        .filter(|line| !line.starts_with('\\') && !line.ends_with(" TO app;"));
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("--"));
    // This comment is a copy of the table's rows.
    let lines = lines.filter(|line| !line.starts_with("COMMENT ON COLUMN fencegate.protected_schema.name "));
    // Restoring a view adds this alias, and the script replaces no view of its own revision.
    let definitions = lines.collect::<Vec<_>>().join("\n");
    definitions.replace("'::text AS text", "'::text")
}

#[tokio::test]
async fn script_makes_the_same_schema_from_every_release_as_from_nothing() {
    for baseline in BASELINES {
        let (server, mut session) = baseline.restore().await;
        let fresh = server.create_database().await;
        Session::open(&fresh).await.must(SCRIPT).await;
        session.must(SCRIPT).await;
        // An upgrade keeps these for one release, for the calls that have waited for it.
        let drop_renamed = "drop function if exists fencegate.force_release_v2, fencegate.share_v1";
        session.must(drop_renamed).await;
        let (upgraded, installed) = (definitions(&server.url()), definitions(&fresh));
        let difference = upgraded
            .lines()
            .zip(installed.lines())
            .find(|(one, other)| one != other);
        assert!(upgraded == installed, "{baseline:?}: {difference:?}");
        assert_eq!(session.text(OUTDATED).await, "");
    }
}

#[tokio::test]
async fn view_on_a_replaced_function_stops_the_upgrade_and_is_named() {
    let (server, mut session) = V0_1_1.restore().await;
    let create = "create view takeover as select fencegate.take('f')";
    session.must(create).await;
    let terminal = terminal_for(&server);
    let error = terminal.fail(1, "fencegate migrate");
    assert!(
        error.contains("view public.takeover") && error.contains("Drop these objects"),
        "{error}"
    );
    session.must("table takeover; drop view takeover").await;
    terminal.run("fencegate migrate");
    session.must(&format!("{create}; table takeover")).await;
}

/// Their triggers are all that tells of a detached partition's protection.
#[tokio::test]
async fn protections_keep_their_arguments() {
    let (server, mut session) = V0_1_1.restore().await;
    session
        .must(
            r#"create table live (id int, "wh\000ö" text) partition by list (id);
               create table gone partition of live for values in (1); create table stays partition of live default;
               insert into live values (1, 'f'), (2, 'f');
               select fencegate.protect('live', fence_column => 'wh\000ö', operations => 'update, delete');
               alter table live detach partition gone;
               create table archive (like live) partition by list (id); alter table archive attach partition gone default"#,
        )
        .await;
    terminal_for(&server).run("fencegate migrate");
    assert_eq!(session.run("select fencegate.broken_protections()").await, Ok(0));
    for table in ["live", "archive"] {
        assert_eq!(
            session.run(&format!("delete from {table}")).await,
            Err("ZF003".into())
        );
        session
            .must(&format!("insert into {table} values (3, 'g')"))
            .await;
    }
    session
        .must("select set_config('fencegate.token', fencegate.take('f'), false)")
        .await;
    session.must("delete from archive where id = 1").await;
}

#[tokio::test]
async fn detached_partition_with_partitions_gets_its_trigger_for_rows_that_move() {
    let (server, mut session) = V0_1_2.restore().await;
    session
        .must(
            "create table live (id int, fence text) partition by list (id);
             create table gone partition of live default partition by list (fence);
             create table gone_f partition of gone for values in ('f'); create table gone_g partition of gone default;
             insert into live values (1, 'f');
             select fencegate.protect('live', fence_column => 'fence', operations => 'update, delete');
             alter table live detach partition gone",
        )
        .await;
    terminal_for(&server).run("fencegate migrate");
    assert_eq!(session.run("select fencegate.broken_protections()").await, Ok(0));
    session
        .must("select set_config('fencegate.token', fencegate.take('f'), false)")
        .await;
    assert_eq!(
        session.run("update gone set fence = 'g'").await,
        Err("ZF001".into())
    );
    session
        .must("update gone set id = 2; insert into gone values (3, 'g')")
        .await;
}

#[tokio::test]
async fn table_in_use_keeps_its_old_triggers_until_it_is_free() {
    let (server, mut session) = V0_1_1.restore().await;
    let mut reader = Session::open(&server.url()).await;
    reader.must("begin; table job").await;
    session.must(SCRIPT).await;
    assert_eq!(session.text(OUTDATED).await, "job");
    assert_eq!(session.run("delete from job").await, Err("ZF003".into()));

    let pid = session.pid;
    let (_, ()) = tokio::join!(session.must("call fencegate.renew_protections()"), async {
        Session::open(&server.url()).await.until_blocked(pid).await;
        reader.must("commit").await;
    });
    assert_eq!(session.text(OUTDATED).await, "");
}

#[tokio::test]
async fn table_that_cannot_be_renewed_is_named_and_fails_the_doctor() {
    let (server, mut session) = V0_1_1.restore().await;
    session.must("select fencegate.unprotect_schema('app_schema'); alter table job set schema app_schema; select fencegate.protect_schema('app_schema', 'migrations')").await;
    let terminal = terminal_for(&server);
    let remedy = "call fencegate.renew_protections()";
    let noted = terminal.run("fencegate migrate 2>&1");
    assert!(
        noted.contains("app_schema.job") && noted.contains(remedy),
        "{noted}"
    );
    session.must("grant usage on schema fencegate to app").await;
    for url in [server.url(), server.url().replace("postgres@", "app@")] {
        let report = terminal.run(&format!("fencegate doctor --store {url}; test $? = 4"));
        assert!(
            report.contains("app_schema.job") && report.contains(remedy),
            "{report}"
        );
    }
    terminal.run(&format!(
        "fencegate run migrations -- psql $DATABASE_URL -c '{remedy}'"
    ));
    assert_eq!(session.text(OUTDATED).await, "");
}

#[tokio::test]
async fn upgrade_repairs_the_protection_of_a_schema_whose_name_needs_quotes() {
    let (_server, mut session) = V0_1_1.restore().await;
    let protect = r#"create schema "App"; select fencegate.protect_schema('"App"', 'app')"#;
    session.must(protect).await;
    session.must(r#"create table "App".t ()"#).await;

    session.must(SCRIPT).await;
    let change = r#"drop table "App".t"#;
    assert_eq!(session.run(change).await, Err("ZF003".into()));
    let names = "select string_agg(name, ' ' order by name) from fencegate.protected_schema";
    assert_eq!(session.text(names).await, "App app_schema");
    let token = session.acquire("app").await;
    session.must("begin").await;
    session.enter("app", &token).await.unwrap();
    session.must(&format!("{change}; commit")).await;
}

#[tokio::test]
async fn doctor_notices_a_function_that_a_release_has_put_back() {
    let (server, mut session) = V0_1_1.restore().await;
    let released = session
        .text("select pg_get_functiondef('fencegate.check_write'::regproc)")
        .await;
    let terminal = terminal_for(&server);
    let report = terminal.run("fencegate doctor; test $? = 69");
    assert!(report.contains("fencegate migrate"), "{report}");
    terminal.run("fencegate migrate && fencegate doctor");
    session.must(&released).await;
    let report = terminal.run("fencegate doctor; test $? = 4");
    assert!(report.contains("version: check_write"), "{report}");
    terminal.run("fencegate migrate && fencegate doctor");
}

#[tokio::test]
async fn owner_of_the_schema_upgrades_the_tables_of_another_role() {
    let server = Postgres::start().await;
    let mut session = Session::open(&server.url()).await;
    session
        .must("create role app; create schema fencegate authorization app; set role app")
        .await;
    session.must(SCRIPT).await;
    let undo = "drop sequence fencegate.durable_commit;
                delete from fencegate.migration where description = 'create durable commit';
                reset role; alter schema fencegate owner to postgres;
                grant usage on schema fencegate to app";
    session.must(undo).await;
    session.must(SCRIPT).await;
    let token = session.acquire("f").await;
    assert_eq!(session.call("renew", "f", &token).await, Ok(true));
}

#[tokio::test]
async fn waiter_keeps_its_place_when_its_nonce_is_hashed() {
    let (_server, mut session) = V0_2_0.restore().await;
    let nonce = session.text("select gen_random_uuid()").await;
    let wait = format!("select fencegate.acquire_many('{{awaited}}', nonce => '{nonce}')");
    let places = "select string_agg(since::text, ' ') from fencegate.waiter where fence = 'awaited'";
    session.acquire("awaited").await;
    session.must(&wait).await;
    let before = session.text(places).await;
    session.must(SCRIPT).await;
    session.must(&wait).await;
    assert_eq!(session.text(places).await, before);
    let readable = format!("select from fencegate.waiter where nonce = '{nonce}'");
    assert_eq!(session.run(&readable).await, Ok(0));
}
