//! External locks: a program locks with etcd alone, and writes with the bare number of its lock.

use std::time::Duration;

use fencegate::{
    AcquireOptions, Error, Nonce, Token,
    internal::{database::QueueDeadline, lock::RequestTimeout},
};
use sha2::{Digest, Sha256};
use testkit::{
    Backend, Etcd, Postgres, Session,
    backend::{etcd_url, name},
    etcd::EtcdLockClient,
    eventually,
    eventually::CONDITION_TIMEOUT,
};

const LONG_TTL: Duration = Duration::from_secs(3600);

async fn backend() -> (Backend, EtcdLockClient) {
    let backend = Backend::postgres_and_etcd().await;
    let client = EtcdLockClient::connect(backend.etcd.as_ref().unwrap()).await;
    (backend, client)
}

/// Checks that the lock service does not know this lock as an external one that is held.
#[track_caller]
fn assert_not_held(taken: Result<Token, Error>) {
    assert!(
        matches!(taken, Err(Error::ExternalLockNotHeld { .. })),
        "{taken:?}"
    );
}

#[tokio::test]
async fn number_belongs_to_its_first_client_while_the_lock_lasts() {
    let (backend, mut client) = backend().await;
    let (locks, f) = (&backend.locks, name("f"));
    let number = client.lock("f").await;
    let token = locks
        .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
        .await
        .unwrap();
    assert_eq!(token.number(), number);
    backend.put("f", &token, "k", "x").await.unwrap();
    assert_eq!(
        locks
            .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
            .await
            .unwrap(),
        token
    );
    // Other clients may have read the number.
    for other in ["bob", "", "alic", "alicee"] {
        let refused = locks
            .take_external(&f, number, other, RequestTimeout::DEFAULT)
            .await
            .unwrap_err();
        assert!(refused.is_stale(), "{other}: {refused}");
    }
    backend.put("f", &token, "k", "y").await.unwrap();
    // The lock of one fence says nothing about another.
    assert_not_held(
        locks
            .take_external(&name("g"), number, "alice", RequestTimeout::DEFAULT)
            .await,
    );

    client.unlock("f").await;
    assert_not_held(
        locks
            .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
            .await,
    );
    let lease = locks.acquire("f", LONG_TTL).await.unwrap();
    assert_not_held(
        locks
            .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
            .await,
    );
    backend.assert_stale("f", &token, "k").await;
    lease.release().await.unwrap();
}

#[tokio::test]
async fn guessed_number_changes_nothing() {
    let (backend, mut client) = backend().await;
    let (locks, f) = (&backend.locks, name("f"));
    let number = client.lock("f").await;
    // A waiting client does not hold the lock, though its number will come.
    let mut second = EtcdLockClient::connect(backend.etcd.as_ref().unwrap()).await;
    let next = second.lock("f").await;
    for guess in [1, number - 1, number + 1, next, 1_000_000, i64::MAX] {
        assert_not_held(
            locks
                .take_external(&f, guess, "mallory", RequestTimeout::DEFAULT)
                .await,
        );
    }
    assert!(locks.fences().fence(&f).await.unwrap().is_none());
    client.unlock("f").await;
    locks
        .take_external(&f, next, "bob", RequestTimeout::DEFAULT)
        .await
        .unwrap();
}

#[tokio::test]
async fn number_of_a_lease_is_no_external_lock() {
    let (backend, _) = backend().await;
    let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    assert_not_held(
        backend
            .locks
            .take_external(
                &name("f"),
                lease.token().number(),
                "mallory",
                RequestTimeout::DEFAULT,
            )
            .await,
    );
    backend.put("f", lease.token(), "k", "x").await.unwrap();
    for backend in [Backend::sqlite().await, Backend::postgres().await] {
        assert_not_held(
            backend
                .locks
                .take_external(&name("f"), 1, "alice", RequestTimeout::DEFAULT)
                .await,
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_use_ends_transactions_of_older_holders() {
    let (backend, mut client) = backend().await;
    let pool = backend.pool();
    let old = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    let mut transaction = old.begin(&pool).await.unwrap();
    sqlx::query("create table t ()")
        .execute(&mut *transaction)
        .await
        .unwrap();
    // Its lock is taken away, and its process does not know.
    backend
        .locks
        .service()
        .unwrap()
        .force_release(old.fence(), &Default::default())
        .await
        .unwrap();
    let number = client.lock("f").await;
    let token = backend
        .locks
        .take_external(old.fence(), number, "alice", RequestTimeout::DEFAULT)
        .await
        .unwrap();
    transaction.commit().await.unwrap_err();
    assert_eq!(
        Session::open(&backend.url)
            .await
            .value("select to_regclass('t')")
            .await,
        None
    );
    backend.put("f", &token, "k", "x").await.unwrap();
}

#[tokio::test]
async fn forced_release_of_an_old_number_leaves_the_holder_alone() {
    let (backend, mut client) = backend().await;
    let (locks, f, number) = (&backend.locks, name("f"), client.lock("f").await);
    let token = locks
        .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
        .await
        .unwrap();
    let mut operator = backend.session().await;
    for _ in 0..2 {
        let before = locks.fences().state(&f, QueueDeadline::NONE).await.unwrap();
        let force = format!("select fencegate.force_release('f', {})::text", number - 1);
        assert_eq!(operator.text(&force).await, "false");
        assert_eq!(
            locks
                .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
                .await
                .unwrap(),
            token
        );
        // It still ends the acquisitions that are under way.
        assert_ne!(
            locks.fences().state(&f, QueueDeadline::NONE).await.unwrap(),
            before
        );
    }
    backend.put("f", &token, "k", "x").await.unwrap();
    assert_eq!(
        operator.text("select count(*) from fencegate.ended_lease").await,
        "0"
    );

    operator
        .must(&format!("select fencegate.force_release('f', {number})"))
        .await;
    assert!(
        locks
            .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
            .await
            .unwrap_err()
            .is_stale()
    );
    backend.assert_stale("f", &token, "k").await;
}

/// Also a number that was accepted a moment ago is checked again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_lock_is_refused_while_the_lock_service_is_down() {
    let (mut backend, mut client) = backend().await;
    let number = client.lock("f").await;
    backend
        .locks
        .take_external(&name("f"), number, "alice", RequestTimeout::DEFAULT)
        .await
        .unwrap();
    backend.etcd.as_mut().unwrap().kill9();
    let error = backend
        .locks
        .take_external(&name("f"), number, "alice", RequestTimeout::DEFAULT)
        .await
        .unwrap_err();
    assert!(matches!(error, Error::LockServiceUnavailable { .. }), "{error}");
    backend.etcd.as_mut().unwrap().restart().await;
    eventually(CONDITION_TIMEOUT, async || {
        backend
            .locks
            .take_external(&name("f"), number, "alice", RequestTimeout::DEFAULT)
            .await
            .is_ok()
    })
    .await;
}

/// Restarts and other lock services give lower or unknown numbers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_lock_writes_after_a_restart_and_with_another_lock_service() {
    let (mut postgres, old, new) = tokio::join!(Postgres::start(), Etcd::start(), Etcd::start());
    let backend = Backend::at(&postgres.url()).await;
    // The longest names that clients have.
    let (alice, bob) = ("x".repeat(200), "x".repeat(199) + "y");
    let locks = fencegate::connect(&backend.url, Some(&etcd_url(&old)))
        .await
        .unwrap();
    for fence in ["a", "b", "c", "f"] {
        locks
            .acquire(fence, LONG_TTL)
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    }
    let last = locks.fences().fence(&name("f")).await.unwrap().unwrap().number;
    let locks = fencegate::connect(&backend.url, Some(&etcd_url(&new)))
        .await
        .unwrap();
    let number = EtcdLockClient::connect(&new).await.lock("f").await;
    assert!(number < last, "the numbers did not go back");
    let first = locks
        .take_external(&name("f"), number, &alice, RequestTimeout::DEFAULT)
        .await
        .unwrap();
    assert!(first.number() > last);
    assert!(
        locks
            .take_external(&name("f"), number, &bob, RequestTimeout::DEFAULT)
            .await
            .unwrap_err()
            .is_stale()
    );
    postgres.restart().await;
    let mut second = None;
    eventually(CONDITION_TIMEOUT, async || {
        second = locks
            .take_external(&name("f"), number, &alice, RequestTimeout::DEFAULT)
            .await
            .ok();
        second.is_some()
    })
    .await;
    backend.put("f", &second.unwrap(), "k", "x").await.unwrap();
    backend.assert_stale("f", &first, "k").await;
}

/// After a restart, the holder's new token has the number of the next lock in the queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_holder_writes_after_a_restart_during_the_last_turn() {
    let (mut backend, mut first) = backend().await;
    let mut second = EtcdLockClient::connect(backend.etcd.as_ref().unwrap()).await;
    let (f, number, next) = (name("f"), first.lock("f").await, second.lock("f").await);
    backend
        .locks
        .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
        .await
        .unwrap();
    backend.postgres.as_mut().unwrap().restart().await;
    let mut old = None;
    eventually(CONDITION_TIMEOUT, async || {
        old = backend
            .locks
            .take_external(&f, number, "alice", RequestTimeout::DEFAULT)
            .await
            .ok();
        old.is_some()
    })
    .await;
    let old = old.unwrap();
    assert_eq!(old.number(), next);

    first.unlock("f").await;
    let token = backend
        .locks
        .take_external(&f, next, "bob", RequestTimeout::DEFAULT)
        .await
        .unwrap();
    backend.put("f", &token, "k", "x").await.unwrap();
    backend.assert_stale("f", &old, "k").await;
    let other = backend
        .locks
        .take_external(&f, next, "carol", RequestTimeout::DEFAULT)
        .await;
    assert!(other.unwrap_err().is_stale());
    assert_eq!(backend.text("f", "k").await.as_deref(), Some("x"));
}

/// Returns the nonce that a gateway derives from these values. Up to 0.1.13, the secret was empty.
fn derived_nonce(number: i64, client: &str, secret: &str) -> Nonce {
    let input = [
        b"fencegate external lock\0",
        &number.to_be_bytes()[..],
        client.as_bytes(),
        secret.as_bytes(),
    ];
    hex::encode(&Sha256::digest(input.concat())[..16])
        .parse()
        .unwrap()
}

async fn acquire_with_nonce(backend: &Backend, fence: &str, nonce: Nonce) -> Token {
    let options = AcquireOptions {
        ttl: LONG_TTL,
        nonce: Some(nonce),
        ..AcquireOptions::default()
    };
    backend
        .locks
        .acquire_grant(&name(fence), options)
        .await
        .unwrap()
        .token
}

#[tokio::test]
async fn other_client_cannot_compute_the_token() {
    let etcd = Etcd::start().await;
    for database in [Backend::postgres().await, Backend::sqlite().await] {
        // SQLite then gives the fence the generation 0.
        let earlier = database.locks.acquire("f", LONG_TTL).await.unwrap();
        earlier.release().await.unwrap();
        let backend = Backend::open(&database.url, Some(&etcd_url(&etcd)), LONG_TTL).await;
        let mut client = EtcdLockClient::connect(&etcd).await;
        let number = client.lock("f").await;
        let token = backend
            .locks
            .take_external(&name("f"), number, "alice", RequestTimeout::DEFAULT)
            .await
            .unwrap();
        backend.put("f", &token, "k", "x").await.unwrap();

        for guess in ["", "0"] {
            let nonce = derived_nonce(number, "alice", guess);
            let own = acquire_with_nonce(&database, &format!("reports{guess}"), nonce).await;
            let forged = format!("{}-{}", token.number(), own.expose().split_once('-').unwrap().1);
            backend.assert_stale("f", &forged.parse().unwrap(), "k").await;
        }
        client.unlock("f").await;
    }
}

#[tokio::test]
async fn lease_with_a_guessed_nonce_is_not_given_to_the_holder() {
    let (backend, mut client) = backend().await;
    let number = client.lock("f").await;
    let without_etcd = Backend::open(&backend.url, None, LONG_TTL).await;
    acquire_with_nonce(&without_etcd, "f", derived_nonce(number, "alice", "")).await;
    let taken = backend
        .locks
        .take_external(&name("f"), number, "alice", RequestTimeout::DEFAULT)
        .await;
    assert!(matches!(taken, Err(Error::Held { .. })), "{taken:?}");
}
