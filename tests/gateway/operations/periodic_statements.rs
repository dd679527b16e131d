//! What a gateway runs on a timer does not read more as the tables grow.

use std::time::Duration;

use fencegate::{
    RefusalReason,
    internal::fence::rejections::{Rejection, RejectionSource},
};
use testkit::{Backend, backend::name};
use time::OffsetDateTime;

use crate::read_counts;

const ROWS: u32 = 10_000;

/// Gives each table that grows its rows. Ten idempotency keys have expired, and ten fences are idle.
const FILL: &str = "
    create temporary view numbers as select generate_series(1, 10000) as n;
    insert into fencegate.idempotency_key (scope, fingerprint, expires_at)
    select sha256(n::text::bytea), sha256(''), now() + sign(n - 10.5) * interval '1 day' from numbers;
    insert into fencegate.current_token (name, granted_at)
    select n, now() - case when n > 10 then interval '0' else '2 days' end from numbers;
    insert into fencegate.ended_lease (fence, number, granted_at, ended_at, outcome, job)
    select n, 1, now(), now(), 'released', true from numbers;
    insert into fencegate.record (fence, key, value, content_type, version, token)
    select n, n, '', '', 1, 1 from numbers;
    insert into fencegate.rejection (source, at, client, fence, reason, presented, count)
    select 'gateway', now(), 'worker', n, 'stale', 1, 1 from numbers;
    analyze";

/// Runs what a gateway runs every second or minute, and returns the number of deleted keys.
async fn run_timers(backend: &Backend) -> u64 {
    let fences = backend.locks.fences();
    let rejection = Rejection {
        source: RejectionSource::Gateway,
        client: "worker".into(),
        fence: name("77"),
        reason: RefusalReason::Stale.as_str(),
        presented: 1,
        current: Some(2),
        at: OffsetDateTime::now_utc(),
        count: 1,
        target: None,
    };
    backend.store.check().await.unwrap();
    fences.last_success(&name("77")).await.unwrap();
    fences.store_rejections(&[rejection]).await.unwrap();
    backend.store.delete_expired_keys().await.unwrap()
}

#[tokio::test]
async fn frequent_statements_read_only_the_rows_that_they_need() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    // A session keeps the plan of a statement that it has run six times, even if the table was empty then.
    for _ in 0..8 {
        run_timers(&backend).await;
    }
    session.must(FILL).await;
    let mut deleted = 0;
    for _ in 0..8 {
        deleted += run_timers(&backend).await;
    }
    assert_eq!(deleted, 10);
    let mut session = backend.session().await;
    for read in read_counts::of_schema(&mut session, "fencegate").await {
        assert!(read.rows < ROWS / 10, "{read:?}");
    }
}

/// An index of the idle fences would cost every lease more than this hourly scan costs.
#[tokio::test]
async fn deletion_of_idle_fences_reads_each_fence_once() {
    let backend = Backend::postgres().await;
    backend.session().await.must(FILL).await;
    let deleted = backend.locks.fences().delete_idle(Duration::from_secs(86_400));
    assert_eq!(deleted.await.unwrap(), 10);
    let mut session = backend.session().await;
    for read in read_counts::of_schema(&mut session, "fencegate").await {
        let scanned = if read.table == "current_token" { ROWS } else { 0 };
        assert!(read.rows < scanned + ROWS / 10, "{read:?}");
    }
}
