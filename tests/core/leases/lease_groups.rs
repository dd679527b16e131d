//! Several fences at once: all of them, or none.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use fencegate::{AcquireOptions, Error, Locks, Nonce};
use testkit::{Backend, backend::name, eventually, eventually::CONDITION_TIMEOUT};
use tokio::task::JoinSet;

const LONG_TTL: Duration = Duration::from_secs(3600);

fn options(wait: Duration) -> AcquireOptions {
    AcquireOptions {
        ttl: LONG_TTL,
        wait,
        ..AcquireOptions::default()
    }
}

async fn backends() -> [Backend; 2] {
    [Backend::sqlite().await, Backend::postgres().await]
}

async fn until_free(locks: &Locks, fences: &[&str]) {
    for fence in fences {
        eventually(CONDITION_TIMEOUT, async || {
            match locks.try_acquire(*fence, LONG_TTL).await {
                Ok(lease) => lease.release().await.is_ok(),
                Err(_) => false,
            }
        })
        .await;
    }
}

#[tokio::test]
async fn group_holds_all_fences_until_it_is_released() {
    for backend in backends().await {
        let group = backend
            .locks
            .acquire_many(["c", "a", "b", "a"], options(CONDITION_TIMEOUT))
            .await
            .unwrap();
        let fences: Vec<_> = group.iter().map(|lease| lease.fence().to_string()).collect();
        assert_eq!(fences, ["a", "b", "c"]);
        for lease in group.iter() {
            backend
                .put(lease.fence().as_str(), lease.token(), "k", "x")
                .await
                .unwrap();
            let held = backend
                .locks
                .try_acquire(lease.fence().as_str(), LONG_TTL)
                .await
                .unwrap_err();
            assert!(matches!(held, Error::Held { .. }), "{held}");
        }
        let cancelled = group.cancelled();
        assert!(!group.is_lost() && !cancelled.is_cancelled());
        group.release().await.unwrap();
        assert!(cancelled.is_cancelled());
        until_free(&backend.locks, &["a", "b", "c"]).await;
    }
}

#[tokio::test]
async fn held_fence_makes_the_group_release_the_others() {
    for backend in backends().await {
        let other = backend.locks.acquire("b", LONG_TTL).await.unwrap();
        for wait in [Duration::ZERO, Duration::from_millis(300)] {
            let started = Instant::now();
            let held = backend
                .locks
                .acquire_many(["a", "b", "c"], options(wait))
                .await
                .unwrap_err();
            assert!(
                matches!(held, Error::Held { .. }) && started.elapsed() >= wait,
                "{held}"
            );
            // Released before the caller gets the error.
            backend
                .locks
                .try_acquire("a", LONG_TTL)
                .await
                .unwrap()
                .release()
                .await
                .unwrap();
        }
        other.release().await.unwrap();
        until_free(&backend.locks, &["a", "b", "c"]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_in_opposite_orders_do_not_deadlock() {
    for backend in backends().await {
        let inside = Arc::new(tokio::sync::Mutex::new(()));
        let mut clients = JoinSet::new();
        for i in 0..4 {
            let (locks, inside) = (backend.locks.clone(), inside.clone());
            clients.spawn(async move {
                let mut fences = ["x", "y", "z"];
                if i % 2 == 0 {
                    fences.reverse();
                }
                for _ in 0..5 {
                    let group = locks
                        .acquire_many(fences, options(CONDITION_TIMEOUT * 4))
                        .await
                        .unwrap();
                    let alone = inside.try_lock().expect("one group at a time holds these fences");
                    tokio::task::yield_now().await;
                    drop(alone);
                    group.release().await.unwrap();
                }
            });
        }
        clients.join_all().await;
    }
}

#[tokio::test]
async fn dropped_acquisition_leaves_no_lease() {
    for backend in backends().await {
        let other = backend.locks.acquire("b", LONG_TTL).await.unwrap();
        for patience in [0, 1, 5, 20, 100, 300] {
            let acquiring = backend.locks.acquire_many(["a", "b"], options(CONDITION_TIMEOUT));
            assert!(
                tokio::time::timeout(Duration::from_millis(patience), acquiring)
                    .await
                    .is_err()
            );
        }
        until_free(&backend.locks, &["a"]).await;
        other.release().await.unwrap();
        until_free(&backend.locks, &["a", "b"]).await;
        drop(
            backend
                .locks
                .acquire_many(["a", "b"], options(CONDITION_TIMEOUT))
                .await
                .unwrap(),
        );
        until_free(&backend.locks, &["a", "b"]).await;
    }
}

#[tokio::test]
async fn one_lost_lease_loses_the_group() {
    let backend = Backend::postgres().await;
    let options = AcquireOptions {
        ttl: Duration::from_secs(3),
        ..AcquireOptions::default()
    };
    let group = backend.locks.acquire_many(["a", "b"], options).await.unwrap();
    let (pool, cancelled) = (backend.pool(), group.cancelled());
    let transaction = group.begin(&pool).await.unwrap();
    // The release waits for the open transaction, and then ends its session.
    backend.locks.force_release(&name("b"), None).await.unwrap();
    let lost = tokio::time::timeout(CONDITION_TIMEOUT, group.run(std::future::pending::<()>()));
    assert!(matches!(lost.await.unwrap(), Err(Error::LeaseLost)) && group.is_lost());
    cancelled.cancelled().await;
    transaction.commit().await.unwrap_err();
    group.begin(&pool).await.unwrap_err();
}

#[tokio::test]
async fn transaction_of_a_group_enters_every_fence() {
    let backend = Backend::postgres().await;
    let pool = backend.pool();
    let mut session = backend.session().await;
    session
        .must("create table t (fence text); select fencegate.protect('t', fence_column => 'fence')")
        .await;
    let group = backend
        .locks
        .acquire_many(["a", "b"], options(CONDITION_TIMEOUT))
        .await
        .unwrap();
    let mut transaction = group.begin(&pool).await.unwrap();
    sqlx::query("insert into t values ('a'), ('b')")
        .execute(&mut *transaction)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    // The token of the last fence is over, and its lease does not know yet.
    backend.locks.force_release(&name("b"), None).await.unwrap();
    let refused = group.begin(&pool).await.unwrap_err();
    assert!(refused.is_stale(), "{refused}");
}

#[tokio::test]
async fn empty_group_and_bad_name_are_refused() {
    let backend = Backend::sqlite().await;
    let error = backend
        .locks
        .acquire_many([""; 0], options(CONDITION_TIMEOUT))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Option(_)), "{error}");
    let error = backend
        .locks
        .acquire_many(["a", "x/y"], options(CONDITION_TIMEOUT))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Name(_)), "{error}");
    until_free(&backend.locks, &["a"]).await;
}

/// Both have the number 1, so the token of one fence would be that of the other.
#[tokio::test]
async fn nonce_of_the_caller_gives_each_fence_its_own_secret() {
    for backend in backends().await {
        let options = AcquireOptions {
            nonce: Some(Nonce::random()),
            ..options(CONDITION_TIMEOUT)
        };
        let group = backend.locks.acquire_many(["a", "b"], options).await.unwrap();
        let tokens: Vec<_> = group.iter().map(|lease| lease.token().expose()).collect();
        assert_ne!(tokens[0], tokens[1]);
    }
}

fn accounts(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("account:{number}"))
}

#[tokio::test]
async fn large_group_is_released_in_batches() {
    let (backend, proxy, locks) = super::behind_a_proxy().await;
    let group = locks
        .acquire_many(accounts(200), options(Duration::ZERO))
        .await
        .unwrap();
    let before = proxy.traffic().pieces();
    group.release().await.unwrap();
    let pieces = proxy.traffic().pieces() - before;
    assert!(pieces < 200, "{pieces} requests and responses");
    let held = "select count(*)::text from fencegate.fences where held";
    assert_eq!(backend.session().await.text(held).await, "0");
}

#[tokio::test]
async fn group_that_no_transaction_could_enter_is_refused() {
    let server = testkit::Postgres::builder().set("max_locks_per_transaction", 10);
    let backend = Backend::on(server.set("max_connections", 20).migrated().start().await).await;
    let group = backend
        .locks
        .acquire_many(accounts(4000), options(Duration::ZERO));
    let error = group.await.map(drop).unwrap_err();
    assert!(
        !error.is_retryable() && error.to_string().contains("4000"),
        "{error}"
    );
    let fences = "select count(*)::text from fencegate.fences";
    assert_eq!(backend.session().await.text(fences).await, "0");
}
