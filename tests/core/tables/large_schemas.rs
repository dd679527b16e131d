//! Protections of many tables and partitions: what they lock, rewrite and read.

use testkit::Session;

use super::protected_tables::with;

const PARTITIONS: &str = "
    create table t (id int, fence text) partition by list (id);
    create table t1 partition of t for values in (1); create table t2 partition of t for values in (2)";

const CHILDREN: &str = "
    create table t (id int, fence text); create table t1 () inherits (t); create table t2 () inherits (t)";

const DEFINITIONS: &str = "
    select string_agg(pg_get_triggerdef(oid) || tgenabled::text, E'\\n' order by tgrelid, tgname)
      from pg_trigger";

const LOST: &str = "
    select coalesce(string_agg(protected_table, ' ' order by protected_table), '')
      from fencegate.lost_protections()";

async fn protect_tables(session: &mut Session, prefix: &str, count: u32, arguments: &str) {
    for n in 1..=count {
        let table = format!("{prefix}{n}");
        let create = format!(
            "create table {table} (id int, fence text); select fencegate.protect('{table}', {arguments})"
        );
        session.must(&create).await;
    }
}

/// The writer needs the parent only after the change has had its own check for a deadlock. If the change
/// still held the parent, Postgres would abort the writer.
#[tokio::test]
async fn writer_of_a_partition_and_then_of_its_table_is_no_victim_of_a_deadlock() {
    const PROTECT: &str = "select fencegate.protect('t', mode => 'optional')";
    const REPORT: &str = "select fencegate.protect('t', fence_column => 'fence', mode => 'report')";
    let cases = [
        (PARTITIONS, "", PROTECT),
        (CHILDREN, "", PROTECT),
        // This drops triggers, which needs stronger locks.
        (PARTITIONS, REPORT, PROTECT),
        (PARTITIONS, PROTECT, "select fencegate.unprotect('t')"),
    ];
    let test = async |(tables, before, change): (&str, &str, &str)| {
        let mut table = with(&format!("{tables}; {before}")).await;
        let mut writer = table.backend.session().await;
        let mut owner = table.backend.session().await;
        writer.must("begin; insert into t2 values (2)").await;
        let write = async {
            let has_waited = "select count(*) > 0 from pg_locks
                               where not granted and waitstart < clock_timestamp() - interval '1.2 s'";
            table.session.until(has_waited).await;
            writer.must("insert into t values (1); commit").await;
        };
        tokio::join!(owner.must(change), write);
        assert_eq!(table.session.text("select count(*) from t").await, "2");
    };
    futures::future::join_all(cases.map(test)).await;
}

#[tokio::test]
async fn lock_timeout_is_one_deadline_for_all_partitions() {
    let mut table = with(PARTITIONS).await;
    let mut first = table.backend.session().await;
    let mut second = table.backend.session().await;
    let mut owner = table.backend.session().await;
    first.must("begin; insert into t1 values (1)").await;
    second.must("begin; insert into t2 values (2)").await;
    // With a timeout for each lock, the statement would still be waiting for `t2` after six seconds.
    owner
        .must("set lock_timeout = '4s'; set statement_timeout = '6s'")
        .await;
    let is_late = format!(
        "select state <> 'active' or query_start < clock_timestamp() - interval '2.5 s'
           from pg_stat_activity where pid = {} and query ~ 'protect'",
        owner.pid
    );
    let finish_first = async {
        table.session.until(&is_late).await;
        first.must("commit").await;
    };
    let (protected, ()) = tokio::join!(owner.run("select fencegate.protect('t', 'f')"), finish_first);
    assert_eq!(protected, Err("55P03".into()));
    second.must("commit").await;
    owner.must("begin; select fencegate.protect('t', 'f')").await;
    assert_eq!(owner.text("show lock_timeout").await, "4s");
}

#[tokio::test]
async fn owner_that_may_only_append_protects_and_unprotects() {
    let mut table = with("create role app; grant usage on schema fencegate to app; create table t ()").await;
    let statements =
        "alter table t owner to app; revoke update, delete, truncate on t from app; set role app;
                      select fencegate.protect('t', 'f'); select fencegate.unprotect('t')";
    table.session.must(statements).await;
}

#[tokio::test]
async fn new_partition_is_protected_beside_the_writers_of_the_others() {
    for arguments in ["mode => 'optional'", "'f'", "fence_column => 'fence'"] {
        let protect = format!("select fencegate.protect('t', {arguments})");
        let mut table = with(&format!("{PARTITIONS}; {protect}")).await;
        let session = &mut table.session;
        session
            .must("create table t3 partition of t for values in (3)")
            .await;
        let mut writer = table.backend.session().await;
        writer
            .must("begin; lock only t, t1, t2 in row exclusive mode")
            .await;
        session
            .must(&format!("begin; set local lock_timeout = '5s'; {protect}"))
            .await;
        let written = "select string_agg(distinct tgrelid::regclass::text, ' ') from pg_trigger
                        where xmin = pg_current_xact_id()::xid";
        assert_eq!(session.text(written).await, "t3");
        session.must("commit").await;
    }
}

#[tokio::test]
async fn repeated_protection_gives_the_triggers_of_a_first_one() {
    const PROTECT: &str = "select fencegate.protect('t', fence_column => 'fence')";
    let mut table = with(&format!("{PARTITIONS}; {PROTECT}")).await;
    let session = &mut table.session;
    for change in [
        "drop trigger fencegate_statement on t1",
        "alter table t1 disable trigger user",
        "select fencegate.protect('t', fence_column => 'fence', operations => 'update, delete')",
        "select fencegate.protect('t', fence_column => 'fence', mode => 'report')",
        "alter table t rename fence to old; alter table t add fence text",
        "create table t3 (like t); select fencegate.protect('t3', fence_column => 'fence');
         alter table t attach partition t3 default",
        "create table t3 partition of t for values in (3, 4) partition by list (id);
         create table t4 partition of t3 default",
    ] {
        session.must(&format!("begin; {change}; {PROTECT}")).await;
        let repeated = session.text(DEFINITIONS).await;
        session
            .must(&format!("select fencegate.unprotect('t'); {PROTECT}"))
            .await;
        assert_eq!(repeated, session.text(DEFINITIONS).await, "{change}");
        session.must("rollback").await;
    }
}

#[tokio::test]
async fn lost_protection_is_found_among_tables_that_are_alike() {
    let mut table = with("").await;
    let session = &mut table.session;
    protect_tables(session, "c", 3, "fence_column => 'fence'").await;
    protect_tables(session, "f", 3, "'f'").await;
    assert_eq!(session.text(LOST).await, "");
    for (change, lost) in [
        ("drop trigger fencegate_row_update on f1", "public.f1"),
        ("drop trigger fencegate_row_update on f2", "public.f2"),
        ("alter table f3 disable trigger fencegate_statement", "public.f3"),
        (
            "update fencegate.protected_table set fence = 'g' where table_name = 'f2'",
            "public.f2",
        ),
        (
            "alter table c2 rename fence to old; alter table c2 add fence text",
            "public.c2",
        ),
        ("alter table c3 drop fence cascade", "public.c3"),
        (
            "alter table c2 disable trigger user; alter table c3 disable trigger user",
            "public.c2 public.c3",
        ),
    ] {
        session.must(&format!("begin; {change}")).await;
        assert_eq!(session.text(LOST).await, lost, "{change}");
        session.must("rollback").await;
    }
}

#[tokio::test]
async fn check_examines_one_of_many_tables_that_are_alike_and_none_of_another_job() {
    let mut table = with("").await;
    protect_tables(&mut table.session, "t", 20, "'f'").await;
    let calls = "select coalesce(pg_stat_get_xact_function_calls('fencegate.wanted_triggers'::regproc), 0)";
    for (check, examined) in [
        ("lost_protections()", "1"),
        ("unfenced_tables('f', current_user)", "1"),
        ("unfenced_tables('g', current_user)", "0"),
    ] {
        let mut session = table.backend.session().await;
        let check = format!("begin; set local track_functions = 'pl'; select from fencegate.{check}");
        assert_eq!(session.must(&check).await, 0);
        assert_eq!(session.text(calls).await, examined, "{check}");
    }
}

/// The statistics are from before the first protection, as they are during `protect --all-tables`.
#[tokio::test]
async fn protecting_a_table_reads_no_rows_of_the_others() {
    let mut table = with("analyze pg_trigger, fencegate.protected_table").await;
    let rows_read = "select sum(seq_tup_read + idx_tup_fetch) from pg_stat_xact_all_tables
                      where relname in ('pg_trigger', 'protected_table')";
    let session = &mut table.session;
    session.must("begin").await;
    let mut totals = Vec::new();
    for prefix in ["a", "b", "c", "d"] {
        protect_tables(session, prefix, 20, "mode => 'optional'").await;
        totals.push(session.text(rows_read).await.parse::<u32>().unwrap());
    }
    assert!(
        2 * (totals[3] - totals[2]) < 3 * (totals[1] - totals[0]),
        "{totals:?}"
    );
}

#[tokio::test]
async fn optional_table_that_is_attached_is_listed_with_its_enforced_parent() {
    let mut table = with(&format!(
        "{PARTITIONS}; create table t3 (like t);
         select fencegate.protect('t', 'f'), fencegate.protect('t3', mode => 'optional');
         alter table t attach partition t3 default"
    ))
    .await;
    let modes = "select string_agg(table_name || ' ' || mode, ', ') from fencegate.protections()";
    assert_eq!(table.session.text(modes).await, "t enforce");
    assert_eq!(table.session.text(LOST).await, "");
}
