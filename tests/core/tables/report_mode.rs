//! Report mode and stored rejections: refusals are recorded, and a crowd of them is not a crowd of rows.

use std::{pin::pin, time::Duration};

use fencegate::{
    AcquireOptions, Error, Lease, Locks, Refusal, RefusalReason, SqliteFile,
    internal::fence::rejections::{RejectionLog, RejectionSource},
};
use futures::poll;
use testkit::{Backend, backend::name, eventually, eventually::CONDITION_TIMEOUT};

#[tokio::test]
async fn report_mode_lets_writes_pass_and_stores_them() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must("create table t (id int, fence text); select fencegate.protect('t', fence => 'f', mode => 'report')").await;
    session
        .must("insert into t values (1, 'f'); insert into t values (2, 'f'); truncate t")
        .await;
    let stored = "select string_agg(concat_ws(' ', fence, reason, presented, current, source, relation, count), ', ') from fencegate.rejection";
    assert_eq!(session.text(stored).await, "f missing report public.t 1");
    // Each role that writes without a token is listed, also while another one's transaction is open.
    session
        .must("create role app; grant insert on t to app; truncate fencegate.rejection")
        .await;
    session.must("begin; insert into t values (1, 'f')").await;
    let mut app = backend.session().await;
    app.must("set session authorization app; insert into t values (1, 'f')")
        .await;
    session.must("commit").await;
    let clients = "select string_agg(client, ' ' order by client) from fencegate.rejection";
    assert_eq!(
        session.text(clients).await,
        "app (127.0.0.1) postgres (127.0.0.1)"
    );
    session.must("truncate fencegate.rejection").await;
    // A stale token, and a fence for each row.
    session
        .must("select fencegate.protect('t', fence_column => 'fence', mode => 'report')")
        .await;
    let stale = session.take("f").await;
    session.take("f").await;
    session
        .must(&format!("set fencegate.token = '{}'", stale.expose()))
        .await;
    session
        .must("insert into t select n, 'f' from generate_series(1, 1000) n")
        .await;
    assert_eq!(session.text(stored).await, "f stale 1 2 report public.t 1");
    assert_eq!(
        session.text("select late > '0' from fencegate.rejection").await,
        "t"
    );
    let everything = session
        .text("select string_agg(r::text, ' ') from fencegate.rejection r")
        .await;
    assert!(
        !everything.contains(stale.expose().split_once('-').unwrap().1),
        "{everything}"
    );
    // From report to refusal.
    session
        .must("select fencegate.protect('t', fence_column => 'fence')")
        .await;
    assert_eq!(
        session.run("insert into t values (1, 'f')").await,
        Err("ZF001".into())
    );
}

#[tokio::test]
async fn each_reported_write_is_counted_with_its_program_and_reason() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must(
            "create table t (id int, fence text); set application_name = 'bill.py';
             select fencegate.protect('t', fence_column => 'fence', mode => 'report')",
        )
        .await;
    for _ in 0..3 {
        session.must("insert into t values (1, 'f'), (2, 'f')").await;
    }
    session.must("begin").await;
    session.must("insert into t values (3, 'f')").await;
    session.must("savepoint a").await;
    session.must("update t set id = 4").await;
    session.must("rollback to a").await;
    session.must("delete from t").await;
    session.must("commit").await;
    let stored = "select string_agg(distinct concat_ws(' ', reason, client), ', ') || ' ' || sum(count) from fencegate.rejection";
    assert_eq!(
        session.text(stored).await,
        "missing postgres (bill.py, 127.0.0.1) 5"
    );
    // As a refusal says, the token is no stale one of this fence.
    let token = session.acquire("mail").await;
    session
        .must(&format!(
            "truncate fencegate.rejection; set fencegate.token = '{}'; insert into t values (1, 'f')",
            token.expose()
        ))
        .await;
    let stored = "select concat_ws(' ', reason, presented, late) from fencegate.rejection";
    assert_eq!(session.text(stored).await, "other-fence 1");
}

/// They read nothing that the others write.
#[tokio::test]
async fn reports_let_serializable_transactions_commit() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must(
            "create table t (fence text primary key, n int); insert into t select n, 0 from generate_series(1, 10000) n; analyze t;
             select fencegate.protect('t', fence_column => 'fence', mode => 'report')",
        )
        .await;
    let mut writers = [backend.session().await, backend.session().await];
    for writer in &mut writers {
        writer.begin("serializable").await;
    }
    for round in 1..=2 {
        for (n, writer) in writers.iter_mut().enumerate() {
            let write = format!("update t set n = 1 where fence = '{}'", 4000 * n + round);
            writer.must(&write).await;
        }
    }
    for writer in &mut writers {
        writer.must("commit").await;
    }
    assert_eq!(
        session.text("select count(*) from fencegate.rejection").await,
        "4"
    );
}

#[tokio::test]
async fn report_mode_refuses_no_value_and_stores_a_bounded_number() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must(
            "create table t (fence text, n int, doc json); insert into t select 'l' || n, n from generate_series(1, 20000) n;
             select fencegate.protect('t', fence_column => 'fence', mode => 'report')",
        )
        .await;
    session.must("update t set n = 0").await;
    let stored = session.run("select from fencegate.rejection").await.unwrap();
    assert!((50..1000).contains(&stored), "{stored}");
    for row in [
        r#"'f', 1, '{"a": "\u0000"}'"#,
        "'f', 1, '[1e200000]'",
        "repeat('x', 100000), 1, null",
        "repeat('é', 199), 1, null",
        "(select string_agg(md5(n::text || random()), '') from generate_series(1, 400) n), 1, null",
        "null, 1, null",
    ] {
        session.must(&format!("insert into t values ({row})")).await;
    }
    session
        .must("update t set n = 2; delete from t; truncate t")
        .await;
}

async fn stale_writers_are_counted(locks: &Locks, begin: impl AsyncFn(&Lease) -> Result<(), Error>) {
    let options = AcquireOptions {
        ttl: Duration::from_secs(60),
        ..AcquireOptions::default()
    };
    let lease = locks.acquire_with("f", options).await.unwrap();
    locks
        .fences()
        .force_release(&name("f"), None, &Default::default())
        .await
        .unwrap();
    // After the first refusal the lease is lost. Calls that begin later do not reach the database.
    let mut refused = 0;
    for begun in futures::future::join_all((0..200).map(|_| begin(&lease))).await {
        match begun.unwrap_err() {
            error if error.is_stale() => refused += 1,
            // On a busy machine, the last calls give up before their turn at the SQLite file.
            Error::Database(fencegate::DatabaseError::Overloaded) => {}
            error => assert!(matches!(error, Error::LeaseLost), "{error:?}"),
        }
    }
    assert!(refused > 0);
    assert!(matches!(begin(&lease).await, Err(Error::LeaseLost)));
    let stored = async || {
        locks
            .fences()
            .rejections(Some(&name("f")), None, 100)
            .await
            .unwrap()
    };
    eventually(CONDITION_TIMEOUT, async || {
        stored().await.iter().map(|row| row.count).sum::<i64>() == refused
    })
    .await;
    let rows = stored().await;
    assert!(rows.len() < 50, "{} rows", rows.len());
    for row in rows {
        assert_eq!((&*row.fence, &*row.reason, &*row.source), ("f", "stale", "guard"));
        assert_eq!((row.presented, row.current), (Some(1), Some(1)));
        assert!(row.client.contains(&std::process::id().to_string()));
        assert!(row.late.unwrap() < Duration::from_secs(60));
    }
    assert!(
        locks
            .fences()
            .rejections(Some(&name("g")), None, 100)
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn refusals_in_postgres_are_counted() {
    let backend = Backend::postgres().await;
    let pool = backend.pool();
    stale_writers_are_counted(&backend.locks, async |lease| lease.begin(&pool).await.map(drop)).await;
    // The oldest ones are deleted.
    let mut session = backend.session().await;
    session
        .must(
            "insert into fencegate.rejection (fence, reason, source, client)
             select 'x', 'stale', 'guard', 'x' from generate_series(1, 12000);
             select fencegate.prune_rejections()",
        )
        .await;
    assert_eq!(
        session.text("select count(*) from fencegate.rejection").await,
        "10000"
    );
}

#[tokio::test]
async fn refusals_in_sqlite_are_counted() {
    let folder = testkit::folder("store");
    let path = folder.path().join("store.db");
    let locks = fencegate::connect(&format!("sqlite:{}", path.display()), None)
        .await
        .unwrap();
    let file = SqliteFile::open(&path).await.unwrap();
    stale_writers_are_counted(&locks, async |lease| lease.begin(&file).await.map(drop)).await;
}

/// A program flushes before it exits.
#[tokio::test]
async fn flush_waits_for_the_refusals_that_are_being_stored() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let log = RejectionLog::new(backend.locks.fences().clone(), RejectionSource::Guard);
    let refusal = Refusal {
        reason: RefusalReason::Stale,
        fence: name("f"),
        presented: 1,
        current: Some(2),
    };
    session.must("begin; lock table fencegate.rejection").await;
    log.record(&refusal, "worker-7");
    let is_being_stored = "select count(*) > 0 from pg_locks where not granted";
    session.until(is_being_stored).await;
    let mut flush = pin!(log.flush());
    assert!(poll!(&mut flush).is_pending());
    session.must("commit").await;
    flush.await;
    let stored = session.text("select count(*) from fencegate.rejection").await;
    assert_eq!(stored, "1");
}
