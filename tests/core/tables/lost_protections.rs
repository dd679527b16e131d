//! Protections that schema changes have renamed or removed, and what `migrate` says about them.

use fencegate::migrate;
use sqlx::PgPool;
use testkit::Backend;
use tracing::instrument::WithSubscriber;

use super::protected_tables::with;

const LOST: &str = "select coalesce(string_agg(protected_table, ' '), '') from fencegate.lost_protections()";
const KNOWN: &str = "
    select coalesce(string_agg(format('%s.%s=%s', schema_name, table_name, fence), ' ' order by table_name), '')
      from fencegate.protections()";

/// What a migration generator writes that does not know the triggers.
fn drop_triggers(table: &str) -> String {
    format!(
        "do $$ declare name name; begin
             for name in select tgname from fencegate.own_triggers('{table}') loop
                 execute format('drop trigger %I on {table}', name);
             end loop;
         end $$"
    )
}

async fn log_of_migrate(url: &str) -> String {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    // While there is only one subscriber, tracing disables the events that other tests reach first.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let pool = PgPool::connect(url).await.unwrap();
    migrate(&pool).with_subscriber(subscriber.finish()).await.unwrap();
    std::fs::read_to_string(log).unwrap()
}

#[tokio::test]
async fn remedy_restores_the_same_triggers() {
    let mut table = with(r#"create table "T" (id int, "Tenant" text)"#).await;
    let session = &mut table.session;
    let triggers = r#"select string_agg(pg_get_triggerdef(oid) || tgenabled::text, ';' order by tgname)
                        from pg_trigger where tgrelid = '"T"'::regclass"#;
    for arguments in [
        "fence => 'it''s'",
        "fence => 'f', mode => 'report', operations => 'update'",
        "fence_column => 'Tenant'",
        "fence_column => 'Tenant', fence_prefix => 'tenant:', operations => 'insert, delete'",
    ] {
        let protect = format!(r#"select fencegate.protect('"T"', {arguments})"#);
        session.must(&protect).await;
        let expected = session.text(triggers).await;
        session.must(&drop_triggers(r#""T""#)).await;
        let remedy = session
            .text("select remedy from fencegate.lost_protections()")
            .await;
        session.must(&remedy).await;
        assert_eq!(session.text(triggers).await, expected, "{remedy}");
        assert_eq!(session.text(LOST).await, "");
    }
}

#[tokio::test]
async fn migrate_warns_every_role_and_protects_nothing() {
    let mut table = with(
        "create table t (id int); select fencegate.protect('t', 'f');
         create role app login; grant usage on schema fencegate to app",
    )
    .await;
    let url = &table.backend.url;
    assert!(!log_of_migrate(url).await.contains("not protected"));
    table.session.must(&drop_triggers("t")).await;
    for url in [url, &url.replace("postgres@", "app@")] {
        let log = log_of_migrate(url).await;
        let remedy = "select fencegate.protect('public.t', fence => 'f', mode => 'enforce');";
        let warnings = log
            .lines()
            .filter(|line| line.contains("WARN") && line.contains(remedy))
            .filter(|line| line.contains("docs/guide/migrations.md"));
        assert_eq!(warnings.count(), 1, "{url}: {log}");
    }
    table.session.must("insert into t values (1)").await;
}

#[tokio::test]
async fn protection_follows_its_table() {
    let mut table = with(
        "create schema other; create table a (id int); create table b (id int); create table free (id int);
         select fencegate.protect('a', 'f'), fencegate.protect('b', 'g')",
    )
    .await;
    let session = &mut table.session;
    let rename = "alter table a rename to c";
    let renamed = "public.b=g public.c=f";
    let replace = format!("{rename}; create table a (id int)");
    let view = format!("{rename}; create view a as table c");
    let with_view = "public.a=f public.b=g public.c=f";
    let restore = "update fencegate.protected_table set relation = 'free'::regclass";
    for (change, known, lost) in [
        (rename, renamed, ""),
        ("alter table a set schema other", "other.a=f public.b=g", ""),
        ("alter schema public rename to shop", "shop.a=f shop.b=g", ""),
        ("drop table a", "public.b=g", ""),
        (&format!("{rename}; {}", drop_triggers("c")), renamed, "public.c"),
        (&view, with_view, ""),
        (
            &format!("{view}; select fencegate.protect('c', 'f')"),
            with_view,
            "",
        ),
        (
            &format!("{view}; select fencegate.follow_tables(); select fencegate.protect('c', 'h')"),
            "public.a=h public.b=g public.c=h",
            "",
        ),
        (
            "drop table a; create view a as select 1",
            "public.a=f public.b=g",
            "",
        ),
        (&format!("{view}; select fencegate.unprotect('a')"), renamed, ""),
        (
            &format!("{view}; select fencegate.follow_tables(); select fencegate.unprotect('c')"),
            "public.b=g",
            "",
        ),
        (
            &format!("{view}; {}", drop_triggers("c")),
            with_view,
            "public.a public.c",
        ),
        (
            &format!("{rename}; create view v as table c; create view a as table v"),
            with_view,
            "",
        ),
        (
            "drop table a; create view a as table free",
            "public.a=f public.b=g",
            "public.a",
        ),
        (
            &format!("{rename}; select fencegate.unprotect('c')"),
            "public.b=g",
            "",
        ),
        (
            &format!("{rename}; alter table b rename to a"),
            "public.a=g public.c=f",
            "",
        ),
        (&replace, "public.a=f public.b=g public.c=f", "public.a"),
        (
            &format!("{replace}; select fencegate.protect('a', 'h')"),
            "public.a=h public.b=g public.c=f",
            "",
        ),
        // After a restore, a stored OID may be that of any table.
        (restore, "public.a=f public.b=g", ""),
        (&format!("{restore}; drop table a"), "public.b=g", ""),
    ] {
        session.must(&format!("begin; {change}")).await;
        for step in ["", "select fencegate.follow_tables()"] {
            session.must(step).await;
            assert_eq!(session.text(KNOWN).await, known, "{change}; {step}");
            assert_eq!(session.text(LOST).await, lost, "{change}; {step}");
        }
        session.must("rollback").await;
    }
}

#[tokio::test]
async fn remedy_for_a_view_protects_the_table_under_it() {
    let mut table = with(
        "create table t (id int); select fencegate.protect('t', 'f');
         create table newer (id bigint); drop table t; create view t as table newer",
    )
    .await;
    let session = &mut table.session;
    let problem = session
        .text("select problem from fencegate.lost_protections()")
        .await;
    assert!(problem.contains("a view has its name"), "{problem}");
    let remedy = session
        .text("select remedy from fencegate.lost_protections()")
        .await;
    session.must(&remedy).await;
    assert_eq!(session.text(LOST).await, "");
    assert_eq!(session.run("insert into t values (1)").await, Err("ZF003".into()));
}

#[tokio::test]
async fn dropped_fence_column_is_named() {
    let mut table = with(
        "create table t (id int, tenant int, shop int);
         select fencegate.protect('t', fence_column => 'tenant'); alter table t drop column tenant cascade",
    )
    .await;
    let log = log_of_migrate(&table.backend.url).await;
    assert_eq!(log.matches("its fence column tenant is gone").count(), 1, "{log}");
    assert!(!log.contains("earlier version"), "{log}");
    let session = &mut table.session;
    assert_eq!(session.run("select fencegate.broken_protections()").await, Ok(1));
    let remedy = session
        .text("select remedy from fencegate.lost_protections()")
        .await;
    for cure in [
        format!("alter table t add tenant int; {remedy}"),
        remedy.replace("tenant", "shop"),
    ] {
        session.must(&format!("begin; {cure}")).await;
        assert_eq!(session.text(LOST).await, "", "{cure}");
        session.must("rollback").await;
    }
}

/// An upgrade runs the check while jobs are paused, and gateways run it every minute.
#[tokio::test]
async fn check_reads_no_whole_catalog_for_each_table() {
    let mut table = with(
        "do $$ begin for n in 1..100 loop
             execute format('create table t%s (id int, fence text)', n);
             perform fencegate.protect(('t' || n)::regclass, case when n % 2 = 0 then 'f' end,
                                       case when n % 2 = 1 then 'fence' end);
         end loop; end $$; analyze",
    )
    .await;
    let session = &mut table.session;
    let rows_read =
        "select seq_tup_read + idx_tup_fetch from pg_stat_xact_sys_tables where relname = 'pg_attribute'";
    // With thousands of tables, Postgres chooses nested loops by itself.
    session
        .must("set enable_hashjoin = off; set enable_mergejoin = off; begin")
        .await;
    let before: u64 = session.text(rows_read).await.parse().unwrap();
    assert_eq!(session.text(LOST).await, "");
    let after: u64 = session.text(rows_read).await.parse().unwrap();
    let columns_read = after - before;
    assert!((1..10_000).contains(&columns_read), "{columns_read}");
}

#[tokio::test]
async fn upgrade_of_many_tables_leaves_the_check_to_the_next_run() {
    let mut table = with(
        "do $$ begin for n in 1..501 loop
             execute format('create table t%s ()', n);
             perform fencegate.protect(('t' || n)::regclass, 'f', operations => 'insert');
         end loop; end $$;
         alter table t1 disable trigger user",
    )
    .await;
    let older = "create or replace function fencegate.revision() returns int language sql as 'select 1'";
    table.session.must(older).await;
    let lost = "public.t1 is not protected";
    let log = log_of_migrate(&table.backend.url).await;
    assert!(log.contains("has not checked") && !log.contains(lost), "{log}");
    let log = log_of_migrate(&table.backend.url).await;
    assert!(!log.contains("has not checked") && log.contains(lost), "{log}");
}

#[tokio::test]
async fn check_and_migration_do_not_wait_for_each_other() {
    let backend = Backend::postgres().await;
    let (mut migration, mut check) = (backend.session().await, backend.session().await);
    migration
        .must(
            "create table t (id int); create table tree (id int, fence text) partition by range (id);
             create table part partition of tree default partition by range (id);
             create table leaf partition of part default;
             select fencegate.protect('t', 'f'),
                    fencegate.protect('tree', fence_column => 'fence', operations => 'update, delete');
             alter table t disable trigger user; alter table leaf disable trigger user",
        )
        .await;
    migration
        .must("begin; lock t, tree in access exclusive mode")
        .await;
    // The check's transaction stays open, and with it any lock that the check has taken.
    check.must("begin; set local lock_timeout = '1ms'").await;
    assert_eq!(check.text(LOST).await, "public.t public.tree");
    check.must("select fencegate.setup_warnings()").await;
    migration
        .must("commit; set lock_timeout = '1ms'; drop table t, tree")
        .await;
}
