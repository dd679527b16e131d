//! Leases in Rust: renewal, loss and release, where the database grants them.

#[cfg(feature = "etcd")]
mod external_locks;
mod idle_fences;
mod lease_batches;
mod lease_groups;
mod local_queue;
pub mod lock_to_token;
mod notifications;
mod repeated_requests;
mod sql_leases;
mod waiters;

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use fencegate::{AcquireOptions, Error, Locks, Nonce, connect, internal::lease::LeaseKind};

use crate::support::{
    Backend, Postgres, Proxy,
    backend::{name, until_queued},
    eventually,
    eventually::CONDITION_TIMEOUT,
    wait_for_releases,
};

const LONG_TTL: Duration = Duration::from_secs(3600);

/// For a lease that has to be renewed in time on a busy machine.
const RENEWED_TTL: Duration = Duration::from_secs(2);

async fn backends() -> [Backend; 2] {
    [Backend::sqlite().await, Backend::postgres().await]
}

/// A Postgres behind a proxy, and locks that reach it through the proxy.
async fn behind_a_proxy() -> (Backend, Proxy, Locks) {
    let backend = Backend::postgres().await;
    let proxy = Proxy::start(format!("127.0.0.1:{}", backend.postgres.as_ref().unwrap().port())).await;
    let locks = connect(&format!("postgres://postgres@{}/postgres", proxy.addr()), None)
        .await
        .unwrap();
    (backend, proxy, locks)
}

#[tokio::test]
async fn lease_renews_itself_until_it_is_released() {
    for backend in backends().await {
        let lease = backend.locks.acquire("f", RENEWED_TTL).await.unwrap();
        let started = Instant::now();
        while started.elapsed() < lease.ttl() * 3 / 2 {
            tokio::time::sleep(lease.ttl() / 5).await;
            assert!(!lease.is_lost() && lease.remaining() > Duration::ZERO);
            let held = backend.locks.try_acquire("f", backend.ttl).await.unwrap_err();
            assert!(
                matches!(held, Error::Held { .. }) && held.is_retryable(),
                "{held}"
            );
        }
        let (token, cancelled) = (lease.token().clone(), lease.cancelled());
        lease.release().await.unwrap();
        assert!(cancelled.is_cancelled());
        backend.assert_stale("f", &token, "a").await;
        let next = backend.locks.try_acquire("f", backend.ttl).await.unwrap();
        assert!(next.token().number() > token.number());
    }
}

#[tokio::test]
async fn dropped_lease_is_released_in_the_background() {
    for backend in backends().await {
        let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
        let token = lease.token().clone();
        drop(lease);
        wait_for_releases().await;
        drop(backend.locks.try_acquire("f", backend.ttl).await.unwrap());
        backend.assert_stale("f", &token, "a").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_lost_by_its_deadline_when_the_database_is_silent() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    let lease = locks.acquire("f", RENEWED_TTL).await.unwrap();
    proxy.pause();
    let silent = Instant::now();
    let is_finished = AtomicBool::new(false);
    let work = async {
        tokio::time::sleep(CONDITION_TIMEOUT).await;
        is_finished.store(true, Ordering::Relaxed);
    };
    let lost = lease.run(work).await.unwrap_err();
    assert!(lost.is_lost() && !is_finished.load(Ordering::Relaxed));
    assert!(
        silent.elapsed() <= lease.ttl() + Duration::from_secs(1),
        "{:?}",
        silent.elapsed()
    );
    assert!(lease.is_lost() && lease.cancelled().is_cancelled());
    // It stays lost, though the database answers again.
    proxy.resume();
    assert!(lease.renew().await.unwrap_err().is_lost());
    // Only a caller that asks for it goes on, if no other client has come.
    let resumed = lease.resume().await.unwrap();
    assert_eq!(resumed.token(), lease.token());
    drop(lease);
    wait_for_releases().await;
    assert!(!resumed.is_lost());
    backend.put("f", resumed.token(), "k", "goes on").await.unwrap();
    let held = backend.locks.try_acquire("f", backend.ttl).await;
    assert!(matches!(held, Err(Error::Held { .. })), "{held:?}");

    proxy.pause();
    resumed.lost().await;
    let next = backend.locks.acquire("f", backend.ttl).await.unwrap();
    assert!(next.token().number() > resumed.token().number());
    proxy.resume();
    assert!(resumed.resume().await.unwrap_err().is_lost());
    next.renew().await.unwrap();
}

#[tokio::test]
async fn lease_is_lost_at_its_next_renewal_after_a_force_release() {
    for backend in backends().await {
        let lease = backend.locks.acquire("f", Duration::from_secs(3)).await.unwrap();
        backend.locks.force_release(&name("f")).await.unwrap();
        backend.assert_stale("f", lease.token(), "a").await;
        tokio::time::timeout(Duration::from_millis(2500), lease.lost())
            .await
            .expect("lost at the next renewal");
    }
}

/// The database is out of reach when a lease is dropped, or its release fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_release_is_retried_in_the_background() {
    let (backend, mut proxy, locks) = behind_a_proxy().await;
    for is_dropped in [true, false] {
        let lease = locks.acquire("f", LONG_TTL).await.unwrap();
        if is_dropped {
            let dead_end = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            proxy.lead_to(dead_end.local_addr().unwrap()).await;
            drop(lease);
            // The release has found its connection broken, and tries a new one.
            dead_end.accept().await.unwrap();
        } else {
            proxy.refuse(true).await;
            proxy.cut();
            lease.release().await.unwrap_err();
        }
        proxy
            .lead_to(format!("127.0.0.1:{}", backend.postgres.as_ref().unwrap().port()))
            .await;
        eventually(CONDITION_TIMEOUT, async || {
            backend.locks.try_acquire("f", LONG_TTL).await.is_ok()
        })
        .await;
        // The lease of the check was dropped at once.
        wait_for_releases().await;
    }
}

#[tokio::test]
async fn waiter_gets_the_fence_soon_after_the_release() {
    for backend in backends().await {
        let other = connect(&backend.url, None).await.unwrap();
        for waiting in [&backend.locks, &other] {
            let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
            let locks = waiting.clone();
            let waiter =
                tokio::spawn(async move { (locks.acquire("f", LONG_TTL).await.unwrap(), Instant::now()) });
            until_queued(waiting, "f").await;
            assert!(!waiter.is_finished());
            lease.release().await.unwrap();
            let released = Instant::now();
            let (next, acquired) = waiter.await.unwrap();
            assert!(
                acquired - released < Duration::from_secs(2),
                "{:?}",
                acquired - released
            );
            next.release().await.unwrap();
        }
    }
}

/// Each of two processes wants the fence again at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn processes_take_turns() {
    let backend = Backend::postgres().await;
    let turns = std::sync::Mutex::new(String::new());
    let work = async |process| {
        let locks = connect(&backend.url, None).await.unwrap();
        let mut session = backend.session().await;
        for _ in 0..5 {
            let lease = locks.acquire("f", LONG_TTL).await.unwrap();
            turns.lock().unwrap().push(process);
            if turns.lock().unwrap().len() < 10 {
                // The other one is in the queue, and keeps its place however slow the machine is.
                let waits = "update fencegate.waiter set expires_at = now() + interval '1 h' returning true";
                session.until(waits).await;
            }
            lease.release().await.unwrap();
        }
    };
    tokio::join!(work('a'), work('b'));
    let turns = turns.into_inner().unwrap();
    assert!(["ababababab", "bababababa"].contains(&&*turns), "{turns}");
}

/// The caller has its own nonce, and repeats a request whose answer was lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_request_gets_the_same_lease() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    for round in 0..5 {
        let options = AcquireOptions {
            ttl: LONG_TTL,
            nonce: Some(Nonce::random()),
            ..AcquireOptions::default()
        };
        let lost = proxy.cut_on_request(|chunk| chunk.windows(17).any(|part| part == b"fencegate.acquire"));
        let first = locks.acquire_grant(&name("f"), options.clone()).await;
        if let Err(error) = &first {
            assert!(matches!(error, Error::Database(_)), "{error}");
        }
        drop(lost);
        let again = locks.acquire_grant(&name("f"), options.clone()).await.unwrap();
        let elsewhere = backend.locks.acquire_grant(&name("f"), options).await.unwrap();
        assert_eq!(again.token, elsewhere.token, "round {round}");
        if let Ok(first) = first {
            assert_eq!(first.token, again.token);
        }
        assert!(backend.locks.release(&name("f"), &again.token).await.unwrap());
    }
}

/// The answer to the request that reserves the fence is lost, and its lease has expired when the caller repeats it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_request_passes_its_own_reservation() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    let options = |nonce| AcquireOptions {
        ttl: Duration::from_millis(100),
        nonce,
        ..AcquireOptions::default()
    };
    let own = Some(Nonce::random());
    let lost = proxy.cut_on_request(|chunk| chunk.windows(17).any(|part| part == b"fencegate.acquire"));
    let first = locks
        .acquire_grant_as(&name("f"), LeaseKind::Once(LONG_TTL), options(own.clone()))
        .await;
    drop(lost);
    backend
        .session()
        .await
        .until("select not held from fencegate.fences where name = 'f'")
        .await;
    let another = locks.acquire_once("f", LONG_TTL, options(None)).await;
    assert!(
        matches!(another, Err(Error::Held { .. })),
        "{first:?} {another:?}"
    );
    let again = locks
        .acquire_grant_as(&name("f"), LeaseKind::Once(LONG_TTL), options(own))
        .await
        .unwrap()
        .expect("its own reservation keeps it out");
    backend.put("f", &again.token, "k", "x").await.unwrap();
}

/// The caller goes away before it has the lease, so its job has not begun.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_lease_leaves_the_fence_unreserved() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    let lost = proxy.cut_on_request(|chunk| chunk.windows(17).any(|part| part == b"fencegate.acquire"));
    let acquired = locks.acquire_once("f", LONG_TTL, AcquireOptions::default()).await;
    drop(lost);
    if let Ok(lease) = acquired {
        // The request was sent again.
        backend
            .locks
            .release_as(&name("f"), lease.token(), true)
            .await
            .unwrap();
    }
    eventually(CONDITION_TIMEOUT, async || {
        let next = backend
            .locks
            .acquire_grant(&name("f"), AcquireOptions::default())
            .await;
        next.is_ok()
    })
    .await;
}

/// The network delivers a request when its caller has long given up, and another lease has come and gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_request_acquires_nothing() {
    let (backend, network, _) = behind_a_proxy().await;
    let (watcher, network) = (Proxy::start(network.addr()).await, std::sync::Arc::new(network));
    let url = format!("postgres://postgres@{}/postgres", watcher.addr());
    let (locks, nonce) = (connect(&url, None).await.unwrap(), Nonce::random());
    // The network stalls at the request itself, and not at a ping or at its preparation.
    let (stalling, bytes) = (network.clone(), hex::decode(nonce.expose()).unwrap());
    let answered = watcher.cut_on_request(move |chunk| {
        let is_request = chunk.windows(bytes.len()).any(|part| part == bytes);
        if is_request {
            stalling.pause_requests();
        }
        is_request
    });
    let options = AcquireOptions {
        ttl: LONG_TTL,
        nonce: Some(nonce),
        ..AcquireOptions::default()
    };
    locks
        .acquire_grant(&name("f"), options.clone())
        .await
        .unwrap_err();
    let again = backend.locks.acquire_grant(&name("f"), options).await.unwrap();
    backend.locks.release(&name("f"), &again.token).await.unwrap();
    network.resume();
    let answered = tokio::time::timeout(CONDITION_TIMEOUT, answered).await;
    answered.expect("the server answers the late request").unwrap();
    drop(backend.locks.try_acquire("f", LONG_TTL).await.unwrap());
}

#[tokio::test]
async fn held_error_names_the_holder() {
    for backend in backends().await {
        let options = AcquireOptions {
            ttl: Duration::from_secs(60),
            label: "worker-7".into(),
            ..AcquireOptions::default()
        };
        let lease = backend.locks.acquire_with("f", options).await.unwrap();
        // The error names the holder only if the database tells it within a quarter of a second.
        eventually(CONDITION_TIMEOUT, async || {
            let error = backend.locks.try_acquire("f", backend.ttl).await.unwrap_err();
            assert!(error.expires_in() <= Some(Duration::from_secs(60)), "{error}");
            let named = "f is held by worker-7, whose lease expires in ";
            error.to_string().starts_with(named) && error.expires_in().is_some()
        })
        .await;
        let fences = backend.locks.fences().fences("", "", 10).await.unwrap();
        assert_eq!(
            (fences.len(), &*fences[0].label, fences[0].is_held),
            (1, "worker-7", true)
        );
        assert_eq!(fences[0].number, lease.token().number());
        lease.release().await.unwrap();
        assert!(
            !backend
                .locks
                .fences()
                .fence(&name("f"))
                .await
                .unwrap()
                .unwrap()
                .is_held
        );
        assert!(backend.locks.status(&name("f")).await.unwrap().holder.is_none());
    }
}

#[tokio::test]
async fn options_out_of_range_are_refused() {
    for backend in backends().await {
        for options in [
            AcquireOptions {
                ttl: Duration::from_millis(99),
                ..AcquireOptions::default()
            },
            AcquireOptions {
                ttl: 25 * LONG_TTL,
                ..AcquireOptions::default()
            },
            AcquireOptions {
                label: "x".repeat(201),
                ..AcquireOptions::default()
            },
            AcquireOptions {
                label: "a\nb".into(),
                ..AcquireOptions::default()
            },
        ] {
            let error = backend.locks.acquire_with("f", options).await.unwrap_err();
            assert!(matches!(error, Error::Option(_)), "{error}");
        }
        assert!(matches!(
            backend.locks.acquire("a/b", LONG_TTL).await,
            Err(Error::Name(_))
        ));
    }
}

/// Sessions of this role or database are serializable, unless they say otherwise.
#[tokio::test]
async fn leases_are_granted_where_transactions_are_serializable_by_default() {
    let backend = Backend::on(
        Postgres::builder()
            .set("default_transaction_isolation", "serializable")
            .start()
            .await,
    )
    .await;
    let first = backend.grant("f").await;
    backend.put("f", &first, "a", "1").await.unwrap();
    assert!(backend.locks.release(&name("f"), &first).await.unwrap());
    assert!(!backend.locks.release(&name("f"), &first).await.unwrap());
    let second = backend.grant("f").await;
    backend.assert_stale("f", &first, "a").await;
    backend.put("f", &second, "a", "3").await.unwrap();
}
