//! The ways to write with sqlx. Each runs on a bare pool, and through a guard and a fenced pool: under a held
//! lease and under a lost one. Held has to be as plain: the same result, and the same changes. Lost must
//! change nothing.

use std::future::ready;

use futures::{StreamExt, TryStreamExt};
use sqlx::{Acquire, Executor, PgConnection, QueryBuilder, SqlSafeStr, Statement};

use super::*;

/// The cases of `clients/behaviour/ways.txt` that no way here is named after.
const OTHER_CASES: &[&str] = &[
    // A test of its own, below.
    "busy_pool",
    // Impossible: sqlx encodes and decodes by the traits of each type, which a program cannot replace.
    "custom_types",
];

const OTHER_OBJECTS: &str = "
    create materialized view summary as select 1 with no data; select lo_from_bytea(7, 'old')";

const INSERT: &str = "insert into entry values (1)";
const RETURNING: &str = "insert into entry values (1), (2) returning n";

async fn helper(connection: &mut PgConnection) -> sqlx::Result<u64> {
    Ok(connection.execute(INSERT).await?.rows_affected())
}

/// What a program sees of a result.
fn seen<T: std::fmt::Debug>(result: sqlx::Result<T>) -> String {
    match result {
        Ok(value) => format!("{value:?}"),
        Err(error) => format!("{}: {error}", sqlstate(&error)),
    }
}

/// Returns what a way has changed, and undoes it.
async fn take_changes(session: &mut Session, pool: &PgPool) -> String {
    // The only connection is free when the statement has ended, also in the background.
    pool.acquire().await.unwrap().execute("select").await.unwrap();
    let changes = "select concat_ws(' ', (select string_agg(n::text, ' ' order by n) from entry),
        to_regclass('copied'), to_regclass('concurrent'), nullif(encode(lo_get(7), 'escape'), 'old'),
        (select 'refreshed' from pg_matviews where ispopulated))";
    let changes = session.text(changes).await;
    let undo = "truncate entry; drop table if exists copied; drop index if exists concurrent;
        select lo_put(7, 0, 'old'); refresh materialized view summary with no data";
    session.must(undo).await;
    changes
}

/// Each way has the changes that it leaves in the database, and its code.
macro_rules! ways {
    ($($name:ident, $changes:literal, |$db:ident| $code:expr;)*) => {
        const WAYS: &[&str] = &[$(stringify!($name)),*];
        $(#[tokio::test]
        async fn $name() {
            let (backend, pool, lease) = holder().await;
            let mut session = backend.session().await;
            session.must(OTHER_OBJECTS).await;
            let on_pool = async |$db: &PgPool| sqlx::Result::Ok($code);
            let on_guard = async |$db: &GuardedPool| sqlx::Result::Ok($code);
            let plain = seen(on_pool(&pool).await);
            assert_eq!(take_changes(&mut session, &pool).await, $changes, "plain: {plain}");

            let guarded = lease.guard(&pool);
            assert_eq!(seen(on_guard(&guarded).await), plain);
            assert_eq!(take_changes(&mut session, &pool).await, $changes, "held guard");
            backend.locks.force_release(lease.fence(), None).await.unwrap();
            // The second time, the lease knows of its loss.
            for attempt in 1..=2 {
                let error = Error::from(on_guard(&guarded).await.unwrap_err());
                assert!(error.needs_new_lease() && lease.is_lost(), "{attempt}: {error:?}");
                assert_eq!(take_changes(&mut session, &pool).await, "", "lost guard, {attempt}");
            }

            let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
            let fenced = lease.pool(&pool).await.unwrap();
            assert_eq!(seen(on_pool(&fenced).await), plain);
            assert_eq!(take_changes(&mut session, &fenced).await, $changes, "held pool");
            backend.locks.force_release(lease.fence(), None).await.unwrap();
            let late = on_pool(&fenced).await.unwrap_err();
            assert!(lease.is_lost() && fenced.is_closed() && lease.is_loss(&late).await, "{late}");
            assert_eq!(take_changes(&mut session, &pool).await, "", "lost pool");
        })*
    };
}

ways! {
    statement, "1", |db| db.execute(INSERT).await?;
    parameters, "7", |db| sqlx::query("insert into entry values ($1)").bind(7).execute(db).await?;
    unnamed, "1", |db| sqlx::query(INSERT).persistent(false).execute(db).await?;
    prepared, "1", |db| db.prepare(INSERT.into_sql_str()).await?.query().execute(db).await?;
    batch, "1 2", |db| QueryBuilder::new("insert into entry ")
        .push_values([1, 2], |mut row, n| { row.push_bind(n); }).build().execute(db).await?;
    first_of_several_rows, "1 2", |db| sqlx::query_scalar::<_, i32>(RETURNING).fetch_one(db).await?;
    streamed_rows, "1 2", |db|
        sqlx::query_scalar::<_, i32>(RETURNING).fetch(db).try_collect::<Vec<_>>().await?;
    stream_that_is_dropped, "1 2", |db|
        sqlx::query_scalar::<_, i32>(RETURNING).fetch(db).next().await.transpose()?;
    writing_with, "1", |db| db.execute("with w as (insert into entry values (1)) select").await?;
    function, "1", |db| db.execute("select add_entry(1)").await?;
    after_comment, "1", |db| db.execute("/* /* */ select */ insert into entry values (1)").await?;
    select_into, "copied", |db| db.execute("select 1 as n into copied").await?;
    explain_analyze, "1", |db| db.execute("explain analyze insert into entry values (1)").await?;
    refresh, "refreshed", |db| db.execute("refresh materialized view summary").await?;
    large_object, "new", |db| db.execute("select lo_put(7, 0, 'new')").await?;
    do_block, "1", |db| db.execute("do 'begin perform add_entry(1); end'").await?;
    do_block_that_commits, "1 2", |db|
        db.execute("do 'begin perform add_entry(1); commit; perform add_entry(2); end'").await?;
    script_with_transaction, "1", |db| db.execute("begin; insert into entry values (1); commit").await?;
    spawned_task, "1", |db| {
        let db = db.clone();
        tokio::spawn(async move { db.execute(INSERT).await }).await.unwrap()?
    };
    script, "1 2", |db| db.execute("insert into entry values (1); insert into entry values (2)").await?;
    isolation_level, "1", |db|
        db.execute("set transaction isolation level serializable; insert into entry values (1)").await?;
    script_after_commit, "1 2", |db|
        db.execute("begin; insert into entry values (1); commit; insert into entry values (2)").await?;
    script_whose_rows_are_dropped, "1", |db|
        db.fetch("begin; select generate_series(1, 500000); select add_entry(1); commit")
            .next().await.transpose()?.is_some();
    script_that_rolls_back, "2", |db|
        db.execute("begin; insert into entry values (1); rollback; insert into entry values (2)").await?;
    script_that_fails_after_its_commit, "1", |db|
        db.execute("begin; insert into entry values (1); commit; select 1 / 0").await?;
    procedure_that_commits, "3 4", |db| sqlx::query("call add_two_entries($1)").bind(3).execute(db).await?;
    concurrent_index, "concurrent", |db|
        db.execute("create index concurrently concurrent on entry (n)").await?;
    mistyped_column, "", |db| db.execute("update entry set mistyped = 1").await?;
    violation_at_the_commit, "", |db| db.execute("insert into entry values (1), (1)").await?;
    transaction, "1 2", |db| {
        let mut transaction = db.begin().await?;
        helper(&mut transaction).await?;
        sqlx::query("insert into entry values (2)").execute(&mut *transaction).await?;
        transaction.commit().await?
    };
    transaction_that_is_dropped, "", |db| db.begin().await?.execute(INSERT).await?;
    savepoints, "2", |db| {
        let mut transaction = db.begin().await?;
        transaction.begin().await?.execute(INSERT).await?;
        transaction.execute("savepoint a; select add_entry(3); rollback to a; select add_entry(2)").await?;
        transaction.commit().await?
    };
    copy_in, "5 6", |db| {
        let mut transaction = db.begin().await?;
        let mut copy = transaction.copy_in_raw("copy entry from stdin").await?;
        copy.send(&b"5\n6\n"[..]).await?;
        copy.finish().await?;
        transaction.commit().await?
    };
    copy_out, "1", |db| {
        let mut transaction = db.begin().await?;
        let copy = transaction.copy_out_raw("copy (insert into entry values (1) returning n) to stdout");
        let copied = copy.await?.try_collect::<Vec<_>>().await?;
        transaction.commit().await?;
        copied
    };
}

/// In each of these ways a helper gets the connection of a transaction. Then the lease is lost, and the
/// caller writes on.
macro_rules! ways_after_a_helper {
    ($($name:ident, |$connection:ident| $helper:expr;)*) => {
        const WAYS_AFTER_A_HELPER: &[&str] = &[$(stringify!($name)),*];
        $(#[tokio::test]
        async fn $name() {
            let (backend, pool, lease) = holder().await;
            let helper = async |$connection: &mut PgConnection| drop($helper);
            let mut guarded = lease.guard(&pool).begin().await.unwrap();
            let mut fenced = lease.pool(&pool).await.unwrap().begin().await.unwrap();
            helper(&mut guarded).await;
            helper(&mut fenced).await;
            // sqlx sends the rollback of a cancelled helper with the next statement.
            let _ = (guarded.execute("select").await, fenced.execute("select").await);
            backend.locks.force_release(lease.fence(), None).await.unwrap();
            for late in [guarded.execute(INSERT).await.unwrap_err(), guarded.commit().await.unwrap_err()] {
                let has_ended = late.to_string().contains("has ended the fenced transaction");
                assert!(has_ended || lease.is_loss(&late).await, "{late}");
            }
            let late = fenced.execute(INSERT).await.unwrap_err();
            assert!(lease.is_loss(&late).await, "{late}");
            assert_eq!(rows(&mut backend.session().await).await, "");
        })*
    };
}

ways_after_a_helper! {
    after_commit_as_text, |connection| connection.execute("commit").await;
    after_rollback_as_text, |connection| connection.execute("rollback").await;
    after_chain, |connection| connection.execute("commit and chain").await;
    after_failed_commit, |connection| connection.execute("insert into entry values (2), (2); commit").await;
    after_savepoint, |connection| connection.execute("savepoint a; select 1; rollback to a").await;
    after_cancelled_savepoint, |connection| tokio::select! {
        biased;
        begun = sqlx::Connection::begin(connection) => begun.err(),
        () = ready(()) => None,
    };
}

#[tokio::test]
async fn busy_pool() {
    let (backend, pool, lease) = holder().await;
    let (db, busy) = (lease.guard(&pool), pool.acquire().await.unwrap());
    let mut write = db.execute(INSERT);
    assert!(futures::poll!(&mut write).is_pending());
    backend.locks.force_release(lease.fence(), None).await.unwrap();
    drop(busy);
    assert_loss(write.await.unwrap_err());
    assert_eq!(rows(&mut backend.session().await).await, "");
}

#[test]
fn every_shared_case_is_covered() {
    let lines = include_str!("../../../clients/behaviour/ways.txt").lines();
    let cases = lines.filter(|line| !line.starts_with('#'));
    let cases = cases.filter_map(|line| Some(line.split_whitespace().next()?.replace('-', "_")));
    let is_way = |case: &String| [WAYS, WAYS_AFTER_A_HELPER].concat().contains(&case.as_str());
    assert_eq!(
        cases.filter(|case| !is_way(case)).collect::<Vec<_>>(),
        OTHER_CASES
    );
}
