//! Writes that have to wait delay no other writes.
//! These tests measure real time, so they have the machine for themselves.

use std::time::Instant;

use super::*;

/// The next holder waits for a long transaction of the old one, and the fence's writes wait behind it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_of_one_fence_delays_no_other_fence() {
    let backend = Arc::new(Backend::postgres().await);
    let (token, other) = (backend.grant("f").await, backend.grant("g").await);
    let mut old = backend.session().await;
    old.begin("read committed").await;
    old.enter("f", &token).await.unwrap();
    let mut admin = backend.session().await;
    spare_writers_for(&mut admin, "1 min").await;
    let handover = force_release(&backend);
    until_handover_waits(&mut admin).await;
    // More writes than one batch takes.
    let stuck: Vec<_> = (0..1500)
        .map(|i| {
            let (backend, token) = (backend.clone(), token.clone());
            tokio::spawn(async move { backend.put("f", &token, &format!("k{i}"), "x").await })
        })
        .collect();
    for n in 0..20 {
        let key = format!("k{n}");
        let written = tokio::time::timeout(Duration::from_secs(4), backend.put("g", &other, &key, "x"));
        written.await.expect("the write waits for another fence").unwrap();
    }
    assert!(!handover.is_finished());
    old.must("rollback").await;
    handover.await.unwrap();
    for stuck in stuck {
        let error = stuck.await.unwrap().unwrap_err();
        assert!(is_stale(&error) || error.is_retryable(), "{error}");
    }
    assert!(is_stale(
        &backend.put("f", &token, "late", "x").await.unwrap_err()
    ));
}

/// Sends writes to records that another transaction has locked. They wait until it ends, and no other write waits for them.
async fn write_locked_records(
    backend: &Backend,
    token: &Token,
    mut other: Session,
    writes: impl Iterator<Item = Write>,
) {
    let waiting: Vec<_> = writes
        .map(|write| {
            let store = backend.store.clone();
            tokio::spawn(async move { store.write(write).await })
        })
        .collect();
    let others = (0..16).map(async |client| {
        let mut slowest = Duration::ZERO;
        for n in 0..100 {
            let started = Instant::now();
            let key = format!("free-{client}-{}", n % 10);
            backend.put("f", token, &key, "x").await.unwrap();
            slowest = slowest.max(started.elapsed());
        }
        slowest
    });
    let slowest = join_all(others).await.into_iter().max().unwrap();
    assert!(slowest < Duration::from_secs(3), "a write took {slowest:?}");
    assert!(
        waiting.iter().all(|write| !write.is_finished()),
        "a locked record was written"
    );
    other.must("rollback").await;
    for written in join_all(waiting).await {
        written.unwrap().unwrap();
    }
}

/// More records are locked than fit into a batch, and stay locked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_records_delay_no_other_record() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    let mut other = backend.session().await;
    other
        .must("insert into fencegate.record select 'f', 'locked-' || n, 'old', 'a/b', 1, 1 from generate_series(1, 700) n")
        .await;
    other
        .must("begin; select from fencegate.record where key like 'locked-%' for update")
        .await;
    let writes = (0..2100).map(|i| {
        let mut write = put("f", &token, &format!("locked-{}", i % 700 + 1), "new");
        if i >= 1400 {
            write.condition = Condition::Present;
        }
        write
    });
    write_locked_records(&backend, &token, other, writes).await;
    assert_eq!(backend.text("f", "locked-700").await.as_deref(), Some("new"));
}

/// `skip locked` does not see rows that another transaction is inserting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uncommitted_records_delay_no_other_record() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    let mut other = backend.session().await;
    other
        .must("begin; insert into fencegate.record select 'f', 'new-' || n, 'other', 'a/b', 1, 1 from generate_series(1, 3) n")
        .await;
    let writes = (0..12).map(|i| put("f", &token, &format!("new-{}", i % 3 + 1), "new"));
    write_locked_records(&backend, &token, other, writes).await;
}
