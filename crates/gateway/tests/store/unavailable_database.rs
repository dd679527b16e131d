//! Records on a database server that does not answer, is read-only, or is a standby.

use std::time::Duration;

use fencegate::{DatabaseError, internal::database::postgres};
use fencegate_gateway::store::{
    Change, MergePatch, Store, StoreError, Write, WriteResult, postgres::PostgresStore,
};
use futures::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use testkit::{Backend, Postgres, backend::put, eventually, eventually::CONDITION_TIMEOUT};

/// Patches the record `k` on as many connections as transactions may have.
async fn patch_at_once(backend: &Backend, token: &fencegate::Token) -> Vec<Result<WriteResult, StoreError>> {
    let patch = Change::Merge(MergePatch::new(b"{}", 100).unwrap());
    let write = Write {
        change: patch,
        ..put("f", token, "k", "")
    };
    join_all((0..8).map(|_| backend.store.write(write.clone()))).await
}

fn is_unavailable<T>(result: &Result<T, StoreError>) -> bool {
    matches!(result, Err(StoreError::Database(DatabaseError::Unavailable(_))))
}

/// The server's sessions are stopped, as if the network between had lost them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_that_do_not_answer_are_replaced() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    backend.put("f", &token, "k", "{}").await.unwrap();
    assert!(patch_at_once(&backend, &token).await.iter().all(Result::is_ok));
    let mut admin = backend.session().await;
    let sessions =
        "select string_agg(pid::text, ' ') from pg_stat_activity where application_name = 'fencegate'";
    let sessions = admin.text(sessions).await;
    let signal = |signal| {
        for pid in sessions.split(' ') {
            let pid = Pid::from_raw(pid.parse().unwrap()).unwrap();
            // One that was closed may have ended.
            let _ = kill_process(pid, signal);
        }
    };
    signal(Signal::STOP);
    let limit = Duration::from_secs(15);
    let (written, patched) = tokio::join!(
        tokio::time::timeout(limit, backend.put("f", &token, "k", "{}")),
        tokio::time::timeout(limit, patch_at_once(&backend, &token)),
    );
    let written = written.expect("a write has a time limit");
    let is_unknown = matches!(
        written,
        Err(StoreError::Database(DatabaseError::OutcomeUnknown(_)))
    );
    assert!(
        written.is_ok() || is_unknown || is_unavailable(&written),
        "{written:?}"
    );
    for patched in patched.expect("a transaction has a time limit") {
        assert!(patched.is_ok() || is_unavailable(&patched), "{patched:?}");
    }
    eventually(CONDITION_TIMEOUT, async || {
        patch_at_once(&backend, &token).await.iter().all(Result::is_ok)
    })
    .await;
    backend.put("f", &token, "k", "{}").await.unwrap();
    signal(Signal::CONT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_sessions_are_replaced() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    backend.put("f", &token, "k", "{}").await.unwrap();
    let mut admin = backend.session().await;
    admin
        .must(
            "alter database postgres set default_transaction_read_only = on;
             select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'fencegate'",
        )
        .await;
    // The first one may be sent on a session that has just ended.
    let _ = backend.put("f", &token, "k", "{}").await;
    let refused = backend.put("f", &token, "k", "{}").await;
    assert!(is_unavailable(&refused), "{refused:?}");
    assert!(patch_at_once(&backend, &token).await.iter().all(is_unavailable));
    admin
        .must("alter database postgres reset default_transaction_read_only")
        .await;
    eventually(CONDITION_TIMEOUT, async || {
        patch_at_once(&backend, &token).await.iter().all(Result::is_ok)
    })
    .await;
    backend.put("f", &token, "k", "{}").await.unwrap();
}

/// A standby may lack the last commits, so that a new holder would read old records.
#[tokio::test]
async fn standby_is_not_read() {
    let primary = Postgres::start().await;
    let backend = Backend::at(&primary.url()).await;
    let token = backend.grant("f").await;
    backend.put("f", &token, "k", "text").await.unwrap();
    let standby = primary.start_standby().await;
    let size = postgres::PoolSize {
        acquire_timeout: Duration::from_secs(1),
        ..Default::default()
    };
    let store = PostgresStore::new(postgres::connect(&standby.url(), &size).unwrap());
    let read = store.read(&"f".parse().unwrap(), &"k".parse().unwrap()).await;
    let error = read.unwrap_err().to_string();
    assert!(error.contains("is a standby"), "{error}");
}
