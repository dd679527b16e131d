//! Leases in Rust: renewal, loss and release, where the database grants them.

mod external_locks;
mod idle_fences;
mod latency;
mod lease_batches;
mod lease_groups;
pub mod lock_to_token;
mod notifications;
mod releases;
mod repeated_requests;
mod share;
mod small_pools;
mod sql_leases;
mod waiters;

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use fencegate::{
    AcquireOptions, DatabaseError, Error, Locks, Nonce, connect,
    internal::{lease::LeaseKind, lock::RequestTimeout},
};
use testkit::{
    Backend, Postgres, Proxy,
    backend::{name, until_queued},
    eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
    postgres::with_long_connect_timeout,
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
async fn lease_prints_only_its_fence_and_the_number_of_its_token() {
    let backend = Backend::postgres().await;
    let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    let expected = format!(r#"Lease {{ fence: "f", token: {}, .. }}"#, lease.token().number());
    assert_eq!(format!("{lease:?}"), expected);
    let guarded = format!("{:?}", lease.guard(&backend.pool()));
    assert!(!guarded.contains("Locks"), "{guarded}");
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
async fn lease_is_lost_when_the_database_is_silent() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    let lease = locks.acquire("f", RENEWED_TTL).await.unwrap();
    proxy.pause();
    let is_finished = AtomicBool::new(false);
    let work = async {
        tokio::time::sleep(CONDITION_TIMEOUT).await;
        is_finished.store(true, Ordering::Relaxed);
    };
    let lost = lease.run(work).await.unwrap_err();
    assert!(matches!(lost, Error::LeaseLost) && !is_finished.load(Ordering::Relaxed));
    assert!(lease.is_lost() && lease.cancelled().is_cancelled());
    // It stays lost, though the database answers again.
    proxy.resume();
    assert!(matches!(lease.renew().await, Err(Error::LeaseLost)));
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
    let next = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    assert!(next.token().number() > resumed.token().number());
    proxy.resume();
    assert!(matches!(resumed.resume().await, Err(Error::LeaseLost)));
    next.renew().await.unwrap();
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
            lease.release().await.unwrap();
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
async fn waiter_gets_the_fence_after_the_release() {
    for backend in backends().await {
        let other = connect(&with_long_connect_timeout(&backend.url), None)
            .await
            .unwrap();
        for waiting in [&backend.locks, &other] {
            let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
            let locks = waiting.clone();
            let waiter = tokio::spawn(async move { locks.acquire("f", LONG_TTL).await.unwrap() });
            until_queued(waiting, "f").await;
            assert!(!waiter.is_finished());
            lease.release().await.unwrap();
            let next = in_time(waiter).await.unwrap();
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
        let locks = connect(&with_long_connect_timeout(&backend.url), None)
            .await
            .unwrap();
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

/// A parameter of an acquisition, so that the proxy finds the statement's execution, and not its preparation.
const LABEL: &str = "unlucky-worker";

fn is_acquisition(chunk: &[u8]) -> bool {
    String::from_utf8_lossy(chunk).contains(LABEL)
}

fn labelled(nonce: Option<Nonce>) -> AcquireOptions {
    AcquireOptions {
        ttl: LONG_TTL,
        label: LABEL.into(),
        nonce,
        ..AcquireOptions::default()
    }
}

/// Lets Postgres grant `f`, but loses all of its responses. Returns the number of the lease.
async fn lose_responses<T: std::fmt::Debug>(
    backend: &Backend,
    proxy: &Proxy,
    acquisition: impl Future<Output = Result<T, Error>>,
) -> i64 {
    proxy.cut_on_every_request(is_acquisition);
    let error = in_time(acquisition).await.unwrap_err();
    assert!(
        matches!(error, Error::Database(DatabaseError::OutcomeUnknown(_))),
        "{error:?}"
    );
    let fence = backend.locks.fences().fence(&name("f")).await.unwrap().unwrap();
    assert!(fence.is_held, "Postgres has not granted the lease");
    proxy.resume();
    fence.number
}

/// The caller has its own nonce, and repeats a request whose response was lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_request_gets_the_same_lease() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    let fence = name("f");
    // The second round acquires a released fence, which has a fast path.
    for _ in 0..2 {
        let options = labelled(Some(Nonce::random()));
        let granted = lose_responses(&backend, &proxy, locks.acquire_grant(&fence, options.clone())).await;
        let again = locks.acquire_grant(&fence, options.clone()).await.unwrap();
        assert_eq!(again.token.number(), granted);
        let elsewhere = backend.locks.acquire_grant(&fence, options).await.unwrap();
        assert_eq!(again.token, elsewhere.token);
        assert!(backend.locks.release(&fence, &again.token).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquisition_is_retried_after_one_lost_response() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    let options = labelled(Some(Nonce::random()));
    let _lost = proxy.cut_on_request(is_acquisition);
    let first = locks.acquire_grant(&name("f"), options.clone()).await.unwrap();
    assert_eq!(first.token.number(), 1);
    let again = backend.locks.acquire_grant(&name("f"), options).await.unwrap();
    assert_eq!(first.token, again.token);
}

/// The response to the request that reserves the fence is lost. Its lease expires before the caller retries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_request_passes_its_own_reservation() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    let fence = name("f");
    let options = labelled(Some(Nonce::random()));
    let reserve = || {
        locks.acquire_grant_as(
            &fence,
            LeaseKind::Once(LONG_TTL),
            options.clone(),
            RequestTimeout::DEFAULT,
        )
    };
    lose_responses(&backend, &proxy, reserve()).await;
    backend.session().await.expire("f").await;
    let another = locks
        .acquire_with(
            "f",
            AcquireOptions {
                once: Some(LONG_TTL),
                ..labelled(None)
            },
        )
        .await;
    assert!(matches!(another, Err(Error::Held { .. })), "{another:?}");
    let again = reserve().await.unwrap();
    let again = again.expect("its own reservation keeps it out");
    backend.put("f", &again.token, "k", "x").await.unwrap();
}

/// The caller gets an error instead of the lease, so its job has not begun.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_lease_leaves_the_fence_unreserved() {
    let (backend, proxy, locks) = behind_a_proxy().await;
    lose_responses(
        &backend,
        &proxy,
        locks.acquire_with(
            "f",
            AcquireOptions {
                once: Some(LONG_TTL),
                ..labelled(None)
            },
        ),
    )
    .await;
    eventually(CONDITION_TIMEOUT, async || {
        backend.locks.try_acquire("f", LONG_TTL).await.is_ok()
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

#[tokio::test]
async fn once_is_rejected_where_it_cannot_reserve() {
    let backend = Backend::sqlite().await;
    let locks = &backend.locks;
    let once = || AcquireOptions {
        once: Some(LONG_TTL),
        ..Default::default()
    };
    for error in [
        locks.acquire_many(["f", "g"], once()).await.unwrap_err(),
        locks.acquire_slot("f", 2, once()).await.unwrap_err(),
        locks
            .acquire_once_for("f", "2026-12-01", once().into())
            .await
            .unwrap_err(),
    ] {
        assert!(matches!(error, Error::Option(_)), "{error}");
    }
    assert!(locks.history("f", 1).await.unwrap().is_empty());
}

#[tokio::test]
async fn forced_release_records_its_reason() {
    let backend = Backend::postgres().await;
    let _lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    backend.locks.force_release("f", Some("it hangs")).await.unwrap();
    assert!(backend.locks.status("f").await.unwrap().holder.is_none());
    let history = backend.locks.history("f", 1).await.unwrap();
    assert_eq!(history[0].force_reason.as_deref(), Some("it hangs"));
}
