//! The ways to write with sqlx. Each runs on a bare pool, under a held lease and under a lost one. Held has
//! to be as plain: the same result, and the same rows. Lost must change no row.

use futures::{StreamExt, TryStreamExt};
use sqlx::{Acquire, Executor, PgConnection, QueryBuilder, SqlSafeStr, Statement};

use super::*;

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

/// Each way has the rows that it leaves in the table, and its code.
macro_rules! ways {
    ($($name:ident, $rows:literal, |$db:ident| $code:expr;)*) => {$(
        #[tokio::test]
        async fn $name() {
            let (backend, pool, lease) = holder().await;
            let (guarded, mut session) = (lease.guard(&pool), backend.session().await);
            let mut take_rows = async || {
                // The only connection is free when the statement has ended, also in the background.
                pool.acquire().await.unwrap().execute("select").await.unwrap();
                let rows = rows(&mut session).await;
                session.must("truncate entry; drop index if exists concurrent").await;
                rows
            };
            let plain = seen(async { let $db = &pool; sqlx::Result::Ok($code) }.await);
            assert_eq!(take_rows().await, $rows, "plain: {plain}");
            let under_lease = async || { let $db = &guarded; sqlx::Result::Ok($code) };
            assert_eq!(seen(under_lease().await), plain);
            assert_eq!(take_rows().await, $rows, "held");

            backend.locks.force_release(lease.fence()).await.unwrap();
            for has_noticed in [false, true] {
                let error = Error::from(under_lease().await.unwrap_err());
                assert!(error.needs_new_lease(), "noticed: {has_noticed}, {error:?}");
                assert_eq!(take_rows().await, "", "noticed: {has_noticed}");
                lease.renew().await.unwrap_err();
            }
        }
    )*};
}

ways! {
    text, "1", |db| db.execute(INSERT).await?;
    bound, "7", |db| sqlx::query("insert into entry values ($1)").bind(7).execute(db).await?;
    unnamed, "1", |db| sqlx::query(INSERT).persistent(false).execute(db).await?;
    prepared, "1", |db| db.prepare(INSERT.into_sql_str()).await?.query().execute(db).await?;
    builder, "1 2", |db| QueryBuilder::new("insert into entry ")
        .push_values([1, 2], |mut row, n| { row.push_bind(n); }).build().execute(db).await?;
    first_of_several_rows, "1 2", |db| sqlx::query_scalar::<_, i32>(RETURNING).fetch_one(db).await?;
    stream, "1 2", |db| sqlx::query_scalar::<_, i32>(RETURNING).fetch(db).try_collect::<Vec<_>>().await?;
    stream_that_is_dropped, "1 2", |db|
        sqlx::query_scalar::<_, i32>(RETURNING).fetch(db).next().await.transpose()?;
    query_that_writes, "1", |db| db.execute("with w as (insert into entry values (1)) select").await?;
    function_that_writes, "1", |db| db.execute("select add_entry(1)").await?;
    spawned_task, "1", |db| {
        let db = db.clone();
        tokio::spawn(async move { db.execute(INSERT).await }).await.unwrap()?
    };
    script, "1 2", |db| db.execute("insert into entry values (1); insert into entry values (2)").await?;
    script_that_sets_its_isolation, "1", |db|
        db.execute("set transaction isolation level serializable; insert into entry values (1)").await?;
    script_that_commits, "1 2", |db|
        db.execute("begin; insert into entry values (1); commit; insert into entry values (2)").await?;
    script_whose_rows_are_dropped, "1", |db|
        db.fetch("begin; select generate_series(1, 500000); select add_entry(1); commit")
            .next().await.transpose()?.is_some();
    script_that_rolls_back, "2", |db|
        db.execute("begin; insert into entry values (1); rollback; insert into entry values (2)").await?;
    script_that_fails_after_its_commit, "1", |db|
        db.execute("begin; insert into entry values (1); commit; select 1 / 0").await?;
    procedure_that_commits, "3 4", |db| sqlx::query("call add_two_entries($1)").bind(3).execute(db).await?;
    concurrent_index, "", |db| db.execute("create index concurrently concurrent on entry (n)").await?;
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
    copy, "5 6", |db| {
        let mut transaction = db.begin().await?;
        let mut copy = transaction.copy_in_raw("copy entry from stdin").await?;
        copy.send(&b"5\n6\n"[..]).await?;
        copy.finish().await?;
        transaction.commit().await?
    };
}
