//! An upgrade succeeds while jobs write without a pause, and none of their calls fails.

use std::cell::Cell;

use fencegate::{internal::database::schema::SCRIPT, migrate};
use futures::future::join_all;
use testkit::Session;

use super::{LAST_RELEASE, V0_1_2, V0_1_3, V0_1_14};
use crate::terminal::{Terminal, exit_status};

/// Makes the calls of the restored release wait for the end of the upgrade. They would give up after five
/// seconds, and a busy machine can take that long to run the upgrade's statements.
const WAIT_FOR_UPGRADE: &str = "
    do $$
    declare
        routine regprocedure;
    begin
        for routine in select oid from pg_proc where 'lock_timeout=5s' = any (proconfig) loop
            execute format('alter routine %s set lock_timeout = %L', routine, '1min');
        end loop;
    end $$";

/// Writes in transactions of so many seconds, one after the other, and renews in between.
async fn hold(url: &str, job: usize, seconds: usize, is_done: &Cell<bool>) {
    let (mut session, fence) = (Session::open(url).await, format!("job-{job}"));
    let token = session.acquire(&fence).await;
    session
        .must(&format!("select pg_sleep({job} * {seconds} / 3.0)"))
        .await;
    while !is_done.get() {
        session.must("begin").await;
        assert_eq!(session.enter(&fence, &token).await, Ok(true));
        session
            .must(&format!(
                "insert into work values ('{fence}'); select pg_sleep({seconds}); commit"
            ))
            .await;
        assert_eq!(session.call("renew", &fence, &token).await, Ok(true));
    }
}

async fn cycle(url: &str, is_done: &Cell<bool>) {
    let mut session = Session::open(url).await;
    while !is_done.get() {
        let token = session.acquire("brief").await;
        assert_eq!(session.call("release", "brief", &token).await, Ok(true));
    }
}

/// Makes a call again and again, as waiters and dashboards do.
async fn repeat(url: &str, call: &str, is_done: &Cell<bool>) {
    let mut session = Session::open(url).await;
    while !is_done.get() {
        session.must(call).await;
        session.must("select pg_sleep(0.01)").await;
    }
}

#[tokio::test]
async fn upgrade_from_the_last_release_succeeds_beside_overlapping_transactions() {
    let (server, mut session) = LAST_RELEASE.restore().await;
    session.must(WAIT_FOR_UPGRADE).await;
    session
        .must("create table work (fence text); select fencegate.protect('work', fence_column => 'fence')")
        .await;
    let (url, is_done) = (server.url(), Cell::new(false));
    let calls = [
        "select count(*) from fencegate.fences where held",
        "select fencegate.acquire_many('{billing}')",
    ];
    session.acquire("billing").await;
    let upgrade = async {
        session.until("select count(distinct fence) = 3 from work").await;
        let migrated = migrate(&sqlx::PgPool::connect(&url).await.unwrap()).await;
        is_done.set(true);
        migrated
    };
    let (migrated, ..) = tokio::join!(
        upgrade,
        cycle(&url, &is_done),
        join_all((0..3).map(|job| hold(&url, job, 1, &is_done))),
        join_all(calls.iter().map(|call| repeat(&url, call, &is_done))),
    );
    migrated.unwrap();
    assert_eq!(session.run("select fencegate.broken_protections()").await, Ok(0));
}

/// Without the option, no attempt is long enough for all three transactions to end.
#[tokio::test]
async fn upgrade_with_a_longer_pause_succeeds_beside_long_transactions() {
    let (server, mut session) = V0_1_14.restore().await;
    session.must(WAIT_FOR_UPGRADE).await;
    session.must("create table work (fence text)").await;
    let (url, is_done, terminal) = (server.url(), Cell::new(false), Terminal::new());
    let upgrade = async {
        session.until("select count(*) > 0 from work").await;
        let mut command = terminal.start(&format!("fencegate migrate --max-pause 20s --store {url}"));
        assert_eq!(exit_status(&mut command).await, 0, "{}", command.log());
        is_done.set(true);
    };
    tokio::join!(upgrade, join_all((0..3).map(|job| hold(&url, job, 4, &is_done))));
}

#[tokio::test]
async fn upgrade_that_gives_up_names_the_session_of_a_long_transaction() {
    join_all(["fences", "record", "protected_table"].map(give_up_behind_a_report_on)).await;
}

async fn give_up_behind_a_report_on(relation: &str) {
    let (server, mut session) = V0_1_2.restore().await;
    let mut report = Session::open(&server.url()).await;
    report.must(&format!("begin; table fencegate.{relation}")).await;
    let impatient = SCRIPT.replace(
        "clock_timestamp() + interval '1 min'",
        "clock_timestamp() + interval '1 s'",
    );
    let error = sqlx::raw_sql(sqlx::AssertSqlSafe(impatient))
        .execute(&mut session.connection)
        .await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains(&format!("session {}", report.pid)), "{error}");
    assert!(error.contains("--max-pause"), "{error}");
}

/// 5,000 more rows in each table that can be large.
const MANY_ROWS: &str = "
    create temporary view many as select n, 'many-' || n as name from generate_series(1, 5000) n;
    insert into fencegate.current_token (name, number, granted_at) select name, n, now() from many;
    insert into fencegate.schedule select name, now(), now() from many;
    insert into fencegate.record select name, 'k', '', 'text/plain', 1, 1 from many;
    insert into fencegate.idempotency_key (scope, fingerprint, expires_at)
    select sha256(name::bytea), sha256(''), now() from many;
    insert into fencegate.rejection (fence, reason, source, client) select name, 'stale', 'guard', '' from many;
    insert into fencegate.ended_lease (fence, number, granted_at, ended_at, outcome, job)
    select name, n, now(), now(), 'released', n % 2 = 0 from many;
    create table work as select name from many;
    select fencegate.protect('work', fence_column => 'name');
    analyze";

/// The tables and indexes of which this transaction has read many rows. Rewriting a table and building an
/// index count, too. An event trigger reads the only row of `protected_schema` for each statement.
const SCANNED: &str = "
    select string_agg(c.relname, ' ') from pg_class c
     where c.relnamespace in ('fencegate'::regnamespace, 'public'::regnamespace)
       and c.relname <> 'protected_schema'
       and pg_stat_get_xact_tuples_returned(c.oid) + pg_stat_get_xact_tuples_fetched(c.oid) > 1000";

/// An upgrade holds its locks until it commits.
#[tokio::test]
async fn upgrade_from_the_last_release_scans_no_table() {
    let (server, mut session) = V0_1_3.restore().await;
    session.must(MANY_ROWS).await;
    let mut upgrade = Session::open(&server.url()).await;
    upgrade.must("begin").await;
    upgrade.must(SCRIPT).await;
    assert_eq!(upgrade.value(SCANNED).await, None);
    upgrade.must("select count(*) from fencegate.record").await;
    assert!(upgrade.text(SCANNED).await.contains("record"));
}
