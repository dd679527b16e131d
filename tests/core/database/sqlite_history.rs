//! What the history in an SQLite file keeps, and what it leaves out.

use std::time::Duration;

use fencegate::{AcquireOptions, Ending, Outcome};
use sqlx::SqlitePool;
use testkit::{Backend, backend::name};

use crate::leases::lock_to_token::{TestLocks, nothing};

const TTL: Duration = Duration::from_secs(30);

async fn run_job(backend: &Backend, fence: &str, outcome: Outcome) {
    let lease = backend.locks.acquire(fence, TTL).await.unwrap();
    lease.finish(outcome).await.unwrap();
}

async fn endings(backend: &Backend, fence: &str) -> Vec<Ending> {
    let history = backend.locks.history(&name(fence), 1000).await.unwrap();
    history.iter().map(|lease| lease.ending).collect()
}

#[tokio::test]
async fn only_a_short_lease_that_ends_in_order_is_left_out() {
    let backend = Backend::sqlite().await;
    let pool = SqlitePool::connect(&backend.url).await.unwrap();
    // A second after the one grant and before the other, however slow this machine is.
    for (shift_ms, expected) in [(60_000, &[][..]), (-1000, &[Ending::Released])] {
        let lease = backend.locks.acquire("f", TTL).await.unwrap();
        let shift = sqlx::query("update current_token set granted_at = granted_at + $1").bind(shift_ms);
        shift.execute(&pool).await.unwrap();
        lease.release().await.unwrap();
        assert_eq!(endings(&backend, "f").await, expected);
    }
}

#[tokio::test]
async fn busy_fence_pushes_out_only_its_own_successes() {
    let backend = Backend::sqlite().await;
    run_job(&backend, "monthly", Outcome::Succeeded).await;
    run_job(&backend, "busy", Outcome::FAILED).await;
    for _ in 0..110 {
        run_job(&backend, "busy", Outcome::Succeeded).await;
    }
    let busy = endings(&backend, "busy").await;
    assert_eq!((busy.len(), busy[100]), (101, Ending::Failed));
    assert_eq!(endings(&backend, "monthly").await, [Ending::Released]);
}

#[tokio::test]
async fn many_fences_push_out_no_job() {
    let backend = Backend::sqlite().await;
    let pool = SqlitePool::connect(&backend.url).await.unwrap();
    run_job(&backend, "monthly", Outcome::Succeeded).await;
    // The next entry is one that prunes.
    let fill = "with recursive ids(id) as (select 2 union all select id + 1 from ids where id < 256 * 200 - 1)
                insert into history select id, 'order:' || id, 1, '', '', 0, 0, 'released', null, false, null, null from ids";
    sqlx::query(fill).execute(&pool).await.unwrap();
    run_job(&backend, "nightly", Outcome::Succeeded).await;
    let count: i64 = sqlx::query_scalar("select count(*) from history")
        .fetch_one(&pool)
        .await
        .unwrap();
    assert_eq!(count, 50_000 + 2);
    assert_eq!(endings(&backend, "monthly").await, [Ending::Released]);
}

/// A holder releases lock and token at the same time, so the next holder's token may arrive first.
#[tokio::test]
async fn overtaken_release_is_no_takeover() {
    for backend in [Backend::sqlite().await, Backend::postgres().await] {
        let locks = TestLocks::new(None, nothing()).with(&backend);
        let first = locks
            .acquire_grant(&name("f"), AcquireOptions::default())
            .await
            .unwrap();
        locks
            .acquire_grant(&name("f"), AcquireOptions::default())
            .await
            .unwrap();
        assert_eq!(endings(&backend, "f").await, [Ending::Held, Ending::Expired]);
        locks
            .finish(&name("f"), &first.token, Outcome::Succeeded)
            .await
            .unwrap();
        assert_eq!(endings(&backend, "f").await, [Ending::Held, Ending::Released]);
    }
}
