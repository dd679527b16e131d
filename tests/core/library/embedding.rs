//! The library inside a program: its threads, its tasks, its connection options, and its own locks.

use std::{
    convert::Infallible,
    future::{pending, ready},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use fencegate::{
    AcquireOptions, Error, FenceName, FencedTransaction, GuardedPool, Isolation, Lease, LeaseGroup, Locks,
    Outcome, SqliteFile,
};
use sqlx::{Executor, PgPool};
use testkit::{
    Backend, Proxy, Session, backend::name, eventually, eventually::CONDITION_TIMEOUT, wait_for_releases,
};

const TTL: Duration = Duration::from_secs(3);
const LONG_TTL: Duration = Duration::from_secs(3600);

async fn program() -> (Backend, Locks, PgPool) {
    let backend = Backend::postgres().await;
    let pool = backend.pool();
    let locks = fencegate::connect_with(&pool.connect_options(), None)
        .await
        .unwrap();
    (backend, locks, pool)
}

/// Blocks the caller's runtime until the lease of `f` has been renewed past its first TTL.
fn block_until_renewed(url: &str) {
    let wait = || async {
        let condition = "select held and clock_timestamp() > granted_at + interval '4 s'
                           from fencegate.fences where name = 'f'";
        Session::open(url).await.until(condition).await;
    };
    std::thread::scope(|scope| {
        scope.spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(wait()));
    });
}

#[tokio::test]
async fn lease_lasts_while_the_program_blocks_its_runtime() {
    let (backend, locks, pool) = program().await;
    let lease = locks.acquire("f", TTL).await.unwrap();
    // Calls that this runtime has begun, and cannot finish, must not use up the connections.
    let fence = name("f");
    let mut calls: Vec<_> = (0..40).map(|_| Box::pin(locks.status(&fence))).collect();
    for call in &mut calls {
        let _ = futures::poll!(call);
    }
    lease
        .run(async { block_until_renewed(&backend.url) })
        .await
        .unwrap();
    assert!(!lease.is_lost());
    lease.begin(&pool).await.unwrap().commit().await.unwrap();
}

#[tokio::test]
async fn lease_from_etcd_lasts_while_the_program_blocks_its_runtime() {
    let backend = Backend::postgres_and_etcd().await;
    let etcd = testkit::backend::etcd_url(backend.etcd.as_ref().unwrap());
    let locks = fencegate::connect(&backend.url, Some(&etcd)).await.unwrap();
    let lease = locks.acquire("f", TTL).await.unwrap();
    lease
        .run(async { block_until_renewed(&backend.url) })
        .await
        .unwrap();
    assert!(!lease.is_lost());
}

#[tokio::test]
async fn lease_that_is_dropped_on_a_plain_thread_is_released() {
    let (backend, locks, _) = program().await;
    let acquire_and_drop = move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let lease = runtime.block_on(locks.acquire("f", LONG_TTL)).unwrap();
        drop((runtime, locks));
        drop(lease);
    };
    std::thread::spawn(acquire_and_drop).join().unwrap();
    wait_for_releases().await;
    drop(backend.locks.try_acquire("f", LONG_TTL).await.unwrap());
}

#[tokio::test]
async fn acquisition_that_is_dropped_leaves_no_lease() {
    let (backend, locks, _) = program().await;
    let mut acquisition = Box::pin(locks.acquire("f", LONG_TTL));
    if futures::poll!(&mut acquisition).is_pending() {
        backend
            .session()
            .await
            .until("select count(*) = 1 from fencegate.fences where held")
            .await;
    }
    drop(acquisition);
    wait_for_releases().await;
    drop(backend.locks.try_acquire("f", LONG_TTL).await.unwrap());
}

#[tokio::test]
async fn lease_goes_on_past_its_deadline_unless_it_was_told_to_stop() {
    let (backend, _, pool) = program().await;
    let port = backend.postgres.as_ref().unwrap().port();
    let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
    let options = (*pool.connect_options()).clone().port(proxy.addr().port());
    let locks = fencegate::connect_with(&options, None).await.unwrap();
    let unwatched = locks.acquire("unwatched", TTL).await.unwrap();
    let taken = locks.acquire("taken", TTL).await.unwrap();
    let watched = locks.acquire("watched", TTL).await.unwrap();
    let stop = watched.cancelled();
    let mut session = backend.session().await;
    proxy.pause();
    stop.cancelled().await;
    session
        .until("select not bool_or(held) from fencegate.fences")
        .await;
    session.acquire("taken").await;
    proxy.resume();
    eventually(CONDITION_TIMEOUT, async || unwatched.begin(&pool).await.is_ok()).await;
    eventually(CONDITION_TIMEOUT, async || {
        taken.begin(&pool).await.unwrap_err().needs_new_lease()
    })
    .await;
    assert!(matches!(watched.begin(&pool).await, Err(Error::LeaseLost)));
}

#[tokio::test]
async fn work_that_waits_for_its_own_fence_gets_an_error() {
    let (_backend, locks, _) = program().await;
    let (_other_backend, other_database, _) = program().await;
    let work = async |_: &Lease| {
        drop(other_database.acquire("f", LONG_TTL).await?);
        drop(locks.acquire("g", LONG_TTL).await?);
        Ok::<_, Error>(locks.acquire("f", LONG_TTL).await.unwrap_err())
    };
    let once = tokio::time::timeout(CONDITION_TIMEOUT, locks.once("f", LONG_TTL, work));
    let error = once.await.unwrap().unwrap().unwrap();
    assert!(matches!(error, Error::HeldByCaller(fence) if fence.as_str() == "f"));
}

#[tokio::test]
async fn taken_lease_notices_its_successor_without_a_write() {
    let (backend, locks, _) = program().await;
    let lease = locks
        .take("f", || ready(Ok::<_, Infallible>(true)))
        .await
        .unwrap();
    backend.session().await.take("f").await;
    // Before a renewal would be due.
    let signal = tokio::time::timeout(lease.ttl() / 4, lease.lost()).await;
    assert!(signal.is_ok() && lease.is_lost());
}

#[tokio::test]
async fn take_fences_a_lock_that_the_program_holds() {
    let (mut backend, locks, pool) = program().await;
    let is_held = Arc::new(AtomicBool::new(true));
    let renew = {
        let is_held = is_held.clone();
        move || ready(Ok::<_, Infallible>(is_held.load(Ordering::Relaxed)))
    };
    let write = async |lease: &Lease| lease.begin(&pool).await?.commit().await;
    let first = locks.take("f", renew.clone()).await.unwrap();
    let second = locks.take("f", renew.clone()).await.unwrap();
    assert!(write(&first).await.unwrap_err().needs_new_lease());
    backend.postgres.as_mut().unwrap().restart().await;
    write(&second).await.unwrap();

    // A new lease, because a background renewal of `second` may have seen the lock as held, and still be
    // waiting for a connection.
    let third = locks.take("f", renew.clone()).await.unwrap();
    is_held.store(false, Ordering::Relaxed);
    assert!(matches!(locks.take("f", renew).await, Err(Error::LeaseLost)));
    write(&third).await.unwrap();
    backend.postgres.as_mut().unwrap().restart().await;
    assert!(matches!(write(&third).await, Err(Error::LeaseLost)));
}

#[tokio::test]
async fn late_take_does_not_displace_a_newer_holder() {
    let (backend, locks, _) = program().await;
    let (url, is_first_call) = (backend.url.clone(), Arc::new(AtomicBool::new(true)));
    // The lock expires right after its renewal, and another client takes the fence.
    let renew = move || {
        let (url, is_held) = (url.clone(), is_first_call.swap(false, Ordering::Relaxed));
        async move {
            if is_held {
                PgPool::connect(&url)
                    .await?
                    .execute("select fencegate.take('f')")
                    .await?;
            }
            Ok::<_, sqlx::Error>(is_held)
        }
    };
    assert!(matches!(locks.take("f", renew).await, Err(Error::LeaseLost)));
    assert_eq!(
        backend
            .session()
            .await
            .text("select number from fencegate.fences")
            .await,
        "1"
    );
}

#[tokio::test]
async fn take_gives_up_on_a_lock_service_that_hangs() {
    let (_backend, locks, _) = program().await;
    let error = locks
        .take("f", pending::<Result<bool, Infallible>>)
        .await
        .unwrap_err();
    assert!(
        error.is_retryable() && error.to_string().contains("did not answer"),
        "{error}"
    );
}

#[tokio::test]
async fn jobs_run_in_spawned_tasks() {
    let (_backend, locks, pool) = program().await;
    let jobs = tokio::spawn(async move {
        let borrowing = async |lease: &Lease| Ok::<_, Error>(lease.guard(&pool).execute("select").await?);
        locks.once("nightly", LONG_TTL, borrowing).await?.unwrap();
        let owning =
            async move |lease: &Lease| Ok::<_, Error>(lease.pool(&pool).await?.execute("select").await?);
        locks.lead("leader", LONG_TTL, owning).await
    });
    jobs.await.unwrap().unwrap();
}

/// Compiles only if each public future is `Send`. A spawned block also proves it for all lifetimes.
#[allow(dead_code, unused_must_use, reason = "it is only compiled")]
fn public_futures_are_send(locks: Locks, lease: Lease, group: LeaseGroup, pool: PgPool, file: SqliteFile) {
    tokio::spawn(async move {
        let (fence, token): (&FenceName, _) = (lease.fence(), lease.token());
        let (options, isolation) = (AcquireOptions::default, Isolation::default());
        fencegate::connect("", None).await;
        fencegate::connect_with(&pool.connect_options(), None).await;
        fencegate::migrate(&pool).await;
        fencegate::enter(&mut pool.acquire().await.unwrap(), fence, token).await;
        fencegate::wait_for_releases().await;
        SqliteFile::open(std::path::Path::new("")).await;
        locks.acquire("", TTL).await;
        locks.try_acquire("", TTL).await;
        locks.acquire_with("", options()).await;
        locks
            .acquire_with(
                "",
                AcquireOptions {
                    once: Some(TTL),
                    ..options()
                },
            )
            .await;
        locks
            .acquire_slot("", 1, options())
            .await
            .unwrap()
            .release()
            .await;
        locks.acquire_many([""], options()).await;
        locks.take("", || ready(Ok::<_, Infallible>(true))).await;
        locks.force_release(fence, None).await;
        locks.status(fence).await;
        locks.history(fence, 1).await;
        lease.pool(&pool).await;
        group.pool(&pool).await;
        lease.lost().await;
        lease.run(async {}).await;
        lease.renew().await;
        lease.begin(&pool).await.unwrap().commit().await;
        lease.begin(&file).await.unwrap().commit().await;
        lease.begin_with(&pool, isolation).await.unwrap().rollback().await;
        lease.begin_with(&file, isolation).await.unwrap().rollback();
        FencedTransaction::begin(&pool, fence, token, isolation).await;
        let db: GuardedPool = group.guard(&pool);
        db.begin().await.unwrap().commit().await;
        db.begin_with(isolation).await.unwrap().rollback().await;
        group.lost().await;
        group.run(async {}).await;
        group.begin(&pool).await;
        group.begin_with(&pool, isolation).await;
        group.release().await;
        lease.finish(Outcome::Succeeded).await;
    });
}
