//! Load on the database: waiting clients ask rarely and do not hold vacuum back, an old snapshot slows
//! transactions down little, and lists read their page only.

use std::time::{Duration, Instant};

use serde_json::Value;
use testkit::{Backend, Postgres, Session, eventually, eventually::CONDITION_TIMEOUT};

/// Each attempt and each pause has its own snapshot, so vacuum removes rows that died a moment ago.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_clients_do_not_hold_vacuum_back() {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    admin.acquire("f").await;
    let mut session = backend.session().await;
    let pid = session.pid;
    let in_sql = tokio::spawn(async move { session.value("call fencegate.wait('f', '10 min')").await });
    let locks = backend.locks.clone();
    let in_rust = tokio::spawn(async move { locks.acquire("f", Duration::from_secs(10)).await });
    admin
        .until(&format!(
            "select wait_event = 'PgSleep' from pg_stat_activity where pid = {pid}"
        ))
        .await;
    for _ in 0..5 {
        admin
            .must("create table t (n int); insert into t select generate_series(1, 1000); delete from t")
            .await;
        eventually(CONDITION_TIMEOUT, async || {
            admin.must("vacuum t").await;
            admin.text("select pg_relation_size('t')").await == "0"
        })
        .await;
        admin.must("drop table t").await;
    }
    assert!(!in_sql.is_finished() && !in_rust.is_finished());
}

/// Of the clients of one process that wait for a fence, only the first one asks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hundred_waiting_clients_ask_as_often_as_one() {
    let backend = Backend::on(Postgres::builder().set("track_functions", "all").start().await).await;
    let mut admin = backend.session().await;
    admin.acquire("f").await;
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..100 {
        let locks = backend.locks.clone();
        waiting.spawn(async move { locks.acquire("f", Duration::from_secs(10)).await });
    }
    let calls = "select coalesce(sum(calls), 0) from pg_stat_user_functions where funcname = 'acquire_many'";
    let mut count = async || admin.text(calls).await.parse::<f64>().unwrap();
    // Sessions report their calls once a second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (before, started) = (count().await, Instant::now());
    tokio::time::sleep(Duration::from_secs(4)).await;
    let rate = (count().await - before) / started.elapsed().as_secs_f64();
    assert!((0.5..16.0).contains(&rate), "{rate} calls a second");
}

/// Runs a query, and returns its plan with the measurements.
async fn analyze(session: &mut Session, query: &str) -> Value {
    let json = session
        .text(&format!("explain (analyze, buffers, format json) {query}"))
        .await;
    serde_json::from_str::<Value>(&json).unwrap()[0]["Plan"].take()
}

/// Returns the rows that a plan has read from `current_token`.
fn fences_read(plan: &Value) -> f64 {
    let number = |name| plan[name].as_f64().unwrap_or_default();
    let mut rows = plan["Plans"]
        .as_array()
        .into_iter()
        .flatten()
        .map(fences_read)
        .sum();
    if plan["Relation Name"] == "current_token" {
        rows += (number("Actual Rows") + number("Rows Removed by Filter")) * number("Actual Loops");
    }
    rows
}

/// Returns the pages that `enter` reads, once its statements are planned.
async fn pages_of_enter(session: &mut Session, token: &fencegate::Token) -> u64 {
    let enter = format!("select fencegate.try_enter('f', '{}')", token.expose());
    for _ in 0..7 {
        session.must(&enter).await;
    }
    analyze(session, &enter).await["Shared Hit Blocks"]
        .as_u64()
        .unwrap()
}

/// A backup or a report keeps its snapshot for an hour, while the lease is renewed each second.
#[tokio::test]
async fn old_snapshot_slows_enter_little() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let token = session.acquire("f").await;
    let before = pages_of_enter(&mut session, &token).await;
    let mut report = backend.session().await;
    report
        .must("begin isolation level repeatable read; select from pg_class")
        .await;
    for _ in 0..3600 {
        assert_eq!(session.call("renew", "f", &token).await, Ok(true));
    }
    let after = pages_of_enter(&mut session, &token).await;
    // Each of the dead rows is looked at, but many of them are on one page.
    assert!(
        before < after && after < 250,
        "{before} pages before, and {after} after"
    );
    report.must("commit").await;
}

#[tokio::test]
async fn first_page_of_all_fences_reads_no_others() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("select count(fencegate.take('f' || n)) from generate_series(1, 1000) n")
        .await;
    session.must("vacuum analyze fencegate.current_token").await;
    let plan = analyze(
        &mut session,
        "select * from fencegate.fences order by name limit 10",
    )
    .await;
    assert_eq!(fences_read(&plan), 10.0, "{plan:#}");
}
