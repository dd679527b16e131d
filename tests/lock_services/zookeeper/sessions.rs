//! Sessions are shared by locks, and no lock outlives its session.

use testkit::LockCalls;

use super::*;

#[tokio::test]
async fn locks_share_a_session_and_expire_independently() {
    let ensemble = Ensemble::start().await;
    let (locks, other) = (ensemble.process().await, ensemble.process().await);
    let ttl = Duration::from_secs(2);
    let mut grants = Vec::new();
    // The first two come last, so that they have not expired on a slow machine.
    for i in (0..20).rev() {
        grants.insert(
            0,
            locks
                .acquire_grant(&format!("f{i}").parse().unwrap(), once(ttl))
                .await
                .unwrap(),
        );
    }
    let connections = ensemble.server.ask("cons").await.unwrap();
    // Further lines are those of the connection that asks.
    let sessions = connections
        .lines()
        .filter(|line| line.contains("sid=0x1"))
        .count();
    assert_eq!(sessions, 1, "{connections}");

    // Only one of the leases is renewed.
    let renew_one = async {
        loop {
            locks.renew(&grants[1].fence, &grants[1].token).await.unwrap();
            tokio::time::sleep(ttl / 5).await;
        }
    };
    tokio::select! {
        next = other.acquire_grant(&grants[0].fence, waiting(ttl)) => {
            assert!(next.unwrap().token.number() > grants[0].token.number());
            assert!(grants[0].term.deadline.has_passed(), "two clients believe that they hold the fence");
        }
        () = renew_one => unreachable!(),
    }
    locks.renew(&grants[1].fence, &grants[1].token).await.unwrap();
    assert!(matches!(
        locks.renew(&grants[0].fence, &grants[0].token).await,
        Err(Error::LeaseLost)
    ));
}

#[tokio::test]
async fn ttl_is_at_most_the_longest_session_that_the_server_allows() {
    let server = ZooKeeper::builder().set("maxSessionTimeout", 8000).start().await;
    let ensemble = Ensemble::with(server);
    let locks = ensemble.process().await;
    for (options, granted) in [
        // With a wait, because this lease can expire before its acquisition returns.
        (waiting(Duration::from_millis(100)), 100),
        (once(Duration::from_secs(3)), 3000),
        (once(Duration::from_secs(60)), 8000),
    ] {
        let grant = acquire(&locks, options).await.unwrap();
        assert_eq!(grant.term.ttl, Duration::from_millis(granted));
        release(&locks, &grant).await;
    }
}

#[tokio::test]
async fn process_that_is_cut_off_loses_its_leases_and_recovers() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let (cut_off, other) = (ensemble.process_at(proxy.addr()).await, ensemble.process().await);
    let ttl = Duration::from_secs(1);
    let held = acquire(&cut_off, once(ttl)).await.unwrap();
    proxy.pause();
    let next = acquire(&other, waiting(ttl)).await.unwrap();
    assert!(
        held.term.deadline.has_passed(),
        "two clients believe that they hold the fence"
    );
    release(&other, &next).await;
    proxy.resume();
    assert!(matches!(renew(&cut_off, &held).await, Err(Error::LeaseLost)));
    // It gets a new session.
    eventually(CONDITION_TIMEOUT, async || {
        match acquire(&cut_off, once(ttl)).await {
            Ok(again) => again.token.number() > next.token.number(),
            Err(error) => {
                assert!(error.is_retryable(), "{error}");
                false
            }
        }
    })
    .await;
}

#[tokio::test]
async fn waiter_whose_session_ends_queues_up_again() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let (holder, cut_off) = (ensemble.process().await, ensemble.process_at(proxy.addr()).await);
    let session = ensemble.session().await;
    let held = acquire(&holder, once(LONG_TTL)).await.unwrap();
    let waiter = spawn_acquire(&cut_off, waiting(Duration::from_secs(1)));
    queue_has(&session, 2).await;
    proxy.pause();
    queue_has(&session, 1).await;
    proxy.resume();
    queue_has(&session, 2).await;
    assert!(!waiter.is_finished());
    release(&holder, &held).await;
    waiter.await.unwrap().unwrap();
}

#[tokio::test]
async fn waiter_whose_session_ends_beside_its_stand_in_queues_up_again() {
    /// A connect request has the protocol's version at byte 4, and the id of the session at byte 20.
    fn resumes_session(request: &[u8]) -> bool {
        request.len() > 28 && request[4..8] == [0; 4] && request[20..28] != [0; 8]
    }

    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let holder = ensemble.process().await;
    let session = ensemble.session().await;
    let held = acquire(&holder, once(LONG_TTL)).await.unwrap();
    let waiter = spawn_acquire(
        &ensemble.process_at(proxy.addr()).await,
        waiting(Duration::from_secs(5)),
    );
    queue_has(&session, 2).await;
    let first_queue = session.list_children(QUEUE_PATH).await.unwrap();
    proxy.pause_at_request(resumes_session);
    proxy.forget_open_connections();
    eventually(CONDITION_TIMEOUT, async || {
        let queue = session.list_children(QUEUE_PATH).await.unwrap();
        queue.iter().any(|name| !first_queue.contains(name))
    })
    .await;
    release(&holder, &held).await;
    waiter.await.unwrap().unwrap();
}

#[tokio::test]
async fn short_disconnect_loses_neither_lease_nor_place() {
    let ensemble = Ensemble::start().await;
    let mut proxy = Proxy::start(ensemble.server.endpoint()).await;
    let (locks, other) = (ensemble.process_at(proxy.addr()).await, ensemble.process().await);
    let held = acquire(&locks, once(LONG_TTL)).await.unwrap();
    let waiter = spawn_acquire(&ensemble.process_at(proxy.addr()).await, waiting(LONG_TTL));
    queue_has(&ensemble.session().await, 2).await;
    for _ in 0..3 {
        proxy.refuse(true).await;
        proxy.cut();
        tokio::time::sleep(Duration::from_millis(700)).await;
        proxy.refuse(false).await;
        renew(&locks, &held).await.unwrap();
        assert!(matches!(
            acquire(&other, once(LONG_TTL)).await,
            Err(Error::Held { .. })
        ));
        assert!(!waiter.is_finished());
    }
    release(&other, &held).await;
    assert!(waiter.await.unwrap().unwrap().token.number() > held.token.number());
}

/// After a disconnect, the client library fails to register watches again whose paths exceed 128 KiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_with_many_waiters_survives_a_disconnect() {
    const FENCE_COUNT: usize = 300;
    // No lease is renewed in the background, and a busy machine needs minutes for so many.
    let ttl = Duration::from_secs(600);
    let server = ZooKeeper::builder().set("maxSessionTimeout", ttl.as_millis());
    let ensemble = Ensemble::with(server.start().await);
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let (holder, locks) = (ensemble.process().await, ensemble.process_at(proxy.addr()).await);
    // ZooKeeper does not accept these characters, so that each byte takes three in the path.
    let fence = |i: usize| -> FenceName { format!("{}{i}", "🦀".repeat(45)).parse().unwrap() };
    let kept = acquire(&locks, once(ttl)).await.unwrap();
    let (mut held, mut waiters) = (Vec::new(), Vec::new());
    for i in 0..FENCE_COUNT {
        held.push(holder.acquire_grant(&fence(i), once(ttl)).await.unwrap());
        let locks = locks.clone();
        waiters.push(tokio::spawn(async move {
            let mut options = once(ttl);
            options.wait = ttl;
            locks.acquire_grant(&fence(i), options).await
        }));
    }
    let last = fence(FENCE_COUNT - 1);
    eventually(CONDITION_TIMEOUT, async || {
        service(&holder).lock_status(&last).await.unwrap().waiting == Some(1)
    })
    .await;
    for _ in 0..2 {
        proxy.cut();
        renew(&locks, &kept).await.unwrap();
    }
    // In turn: on a slow disk, SQLite's queue of writers times out with hundreds of commits.
    for (grant, waiter) in held.iter().zip(waiters) {
        release(&holder, grant).await;
        in_time(waiter).await.unwrap().unwrap();
    }
    renew(&locks, &kept).await.unwrap();
}

#[tokio::test]
async fn leases_survive_a_restart_of_the_server() {
    let mut ensemble = Ensemble::start().await;
    let locks = ensemble.process().await;
    let held = acquire(&locks, once(LONG_TTL)).await.unwrap();
    ensemble.server.restart().await;
    renew(&locks, &held).await.unwrap();
    ensemble.server.kill9();
    ensemble.server.restart().await;
    renew(&locks, &held).await.unwrap();
}

#[tokio::test]
async fn server_that_lost_its_data_grants_new_leases() {
    let mut ensemble = Ensemble::start().await;
    let locks = ensemble.process().await;
    // The server refuses the old session, because that has seen later transactions.
    let held = acquire(&locks, once(LONG_TTL)).await.unwrap();
    ensemble.server.restart_empty().await;
    eventually(CONDITION_TIMEOUT, async || {
        assert!(
            locks.renew(&held.fence, &held.token).await.is_err(),
            "the lock does not exist any more"
        );
        match acquire(&locks, once(LONG_TTL)).await {
            Ok(next) => next.token.number() > held.token.number(),
            Err(error) => {
                assert!(error.is_retryable(), "{error}");
                false
            }
        }
    })
    .await;
}

#[tokio::test]
async fn server_that_is_down_is_named_and_may_start_later() {
    let mut ensemble = Ensemble::start().await;
    ensemble.server.kill9();
    let locks = ensemble.process().await;
    let started = std::time::Instant::now();
    match acquire(&locks, waiting(LONG_TTL)).await {
        Err(Error::LockServiceUnavailable { service, .. }) => {
            assert!(service.contains(&ensemble.server.endpoint()), "{service}")
        }
        other => panic!("{other:?}"),
    }
    assert!(started.elapsed() < Duration::from_secs(10));
    ensemble.server.restart().await;
    acquire(&locks, once(LONG_TTL)).await.unwrap();
}

/// During an election, no server accepts a session.
#[tokio::test]
async fn new_session_waits_until_a_server_accepts_it() {
    let ensemble = Ensemble::start().await;
    let mut proxy = Proxy::start(ensemble.server.endpoint()).await;
    let locks = ensemble.process_at(proxy.addr()).await;
    // The first session of a server is slow.
    ensemble.session().await;
    proxy.refuse(true).await;
    let election = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        proxy.refuse(false).await;
    };
    let (acquired, ()) = tokio::join!(acquire(&locks, once(LONG_TTL)), election);
    acquired.unwrap();
}

#[tokio::test]
async fn silent_server_gives_an_error_in_time() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let locks = ensemble.process_at(proxy.addr()).await;
    let held = acquire(&locks, once(LONG_TTL)).await.unwrap();
    proxy.pause();
    let (started, other) = (std::time::Instant::now(), "other".parse().unwrap());
    let (acquired, renewed, status) = tokio::join!(
        locks.acquire_grant(&other, waiting(LONG_TTL)),
        locks.renew(&held.fence, &held.token),
        locks.status(&held.fence),
    );
    for error in [acquired.unwrap_err(), renewed.unwrap_err(), status.unwrap_err()] {
        assert!(matches!(error, Error::LockServiceUnavailable { .. }), "{error}");
    }
    assert!(
        started.elapsed() < Duration::from_secs(12),
        "{:?}",
        started.elapsed()
    );
    proxy.resume();
    renew(&locks, &held).await.unwrap();
}

/// A program may have several runtimes, and use the same locks in all of them.
#[tokio::test]
async fn lock_expires_after_its_runtime_ended() {
    let ensemble = Ensemble::start().await;
    let ttl = Duration::from_secs(1);
    for session_survives in [true, false] {
        let locks = ensemble.process().await;
        if session_survives {
            release(&locks, &acquire(&locks, waiting(ttl)).await.unwrap()).await;
        }
        let elsewhere = locks.clone();
        let acquire_elsewhere = move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(acquire(&elsewhere, waiting(ttl))).unwrap()
        };
        let held = tokio::task::spawn_blocking(acquire_elsewhere).await.unwrap();
        let next = acquire(&locks, waiting(ttl)).await.unwrap();
        assert!(next.token.number() > held.token.number());
        release(&locks, &next).await;
    }
}

/// The session stays disconnected for ever, and rejects each request at once. A retry that never yielded would
/// block its thread, and with it the shutdown of a runtime.
#[tokio::test]
async fn request_ends_if_its_session_lost_its_runtime_during_an_outage() {
    let mut ensemble = Ensemble::start().await;
    let locks = ensemble.process().await;
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (sender, renewed) = tokio::sync::oneshot::channel();
    // Detached, so that the test fails instead of hanging.
    std::thread::spawn(move || {
        let held = runtime().unwrap().block_on(async {
            let held = acquire(&locks, waiting(Duration::from_secs(40))).await.unwrap();
            ensemble.server.kill9();
            let renewal = tokio::time::timeout(Duration::from_secs(1), locks.renew(&held.fence, &held.token));
            assert!(!matches!(renewal.await, Ok(Ok(_))));
            held
        });
        let renewed = runtime().unwrap().block_on(locks.renew(&held.fence, &held.token));
        drop(sender.send((renewed, ensemble)));
    });
    let answer = tokio::time::timeout(CONDITION_TIMEOUT * 2, renewed).await;
    let (renewed, _ensemble) = answer.expect("the renewal blocks its thread").unwrap();
    assert!(renewed.as_ref().is_err_and(Error::is_retryable), "{renewed:?}");
}

/// Lets time pass for this process's timers, but not for the server.
async fn skip(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

async fn connected_sessions(server: &ZooKeeper) -> usize {
    server.ask("cons").await.unwrap().matches("sid=0x1").count()
}

#[tokio::test]
async fn idle_sessions_are_disconnected() {
    let server = ZooKeeper::builder()
        .set("maxSessionTimeout", 3_600_000)
        .start()
        .await;
    let ensemble = Ensemble::with(server);
    let locks = ensemble.process().await;
    let kept = locks
        .acquire_grant(&"kept".parse().unwrap(), once(LONG_TTL * 50))
        .await
        .unwrap();
    for step in 0..20 {
        let ttl = Duration::from_secs(10).mul_f64(1.25_f64.powi(step));
        release(&locks, &acquire(&locks, once(ttl)).await.unwrap()).await;
    }
    eventually(CONDITION_TIMEOUT, async || {
        connected_sessions(&ensemble.server).await <= 10
    })
    .await;

    // This process is not told that the lock has ended.
    let moved = acquire(&locks, once(LONG_TTL * 10)).await.unwrap();
    release(&ensemble.process().await, &moved).await;
    for _ in 0..3 {
        skip(Duration::from_secs(15)).await;
        renew(&locks, &kept).await.unwrap();
    }
    eventually(CONDITION_TIMEOUT, async || {
        connected_sessions(&ensemble.server).await == 1
    })
    .await;
    renew(&locks, &kept).await.unwrap();
}

#[tokio::test]
async fn raised_session_limit_reaches_a_running_process() {
    let server = ZooKeeper::builder().set("maxSessionTimeout", 8000).start().await;
    let mut ensemble = Ensemble::with(server);
    let locks = ensemble.process().await;
    let granted_ttl = async || {
        let grant = acquire(&locks, once(LONG_TTL)).await.ok()?;
        release(&locks, &grant).await;
        Some(grant.term.ttl)
    };
    assert_eq!(granted_ttl().await, Some(Duration::from_secs(8)));
    ensemble.server.set("maxSessionTimeout", 600_000);
    ensemble.server.restart().await;
    skip(Duration::from_secs(10)).await;
    eventually(CONDITION_TIMEOUT, async || granted_ttl().await == Some(LONG_TTL)).await;
}

/// ZooKeeper logs the end of a session as one record, with the paths of all its znodes.
#[tokio::test]
async fn no_session_has_more_paths_than_the_server_can_log() {
    const MAX_RECORD_BYTES: usize = 1024 * 1024;
    const LOCK_COUNT: usize = 60;
    let server = ZooKeeper::builder().set("maxSessionTimeout", 3_600_000);
    let ensemble = Ensemble::with(server.start().await);
    let address = format!("{}/{}", ensemble.server.endpoint(), "p".repeat(20_000));
    let locks = ensemble.process_at(&address).await;
    let assert_spread = async || {
        let dump = ensemble.server.ask("dump").await.unwrap();
        assert_eq!(dump.matches("-lock-").count(), LOCK_COUNT);
        let sizes: Vec<_> = dump
            .split("\n0x")
            .filter(|paths| paths.contains("-lock-"))
            .map(str::len)
            .collect();
        assert!(
            sizes.len() < 10 && sizes.iter().all(|size| *size < MAX_RECORD_BYTES),
            "{sizes:?}"
        );
    };
    let mut grants = Vec::new();
    for number in 0..LOCK_COUNT {
        let fence = format!("f{number}").parse().unwrap();
        grants.push(locks.acquire_grant(&fence, once(LONG_TTL * 50)).await.unwrap());
    }
    assert_spread().await;

    let adopter = ensemble.process_at(&address).await;
    for grant in &grants {
        renew(&adopter, grant).await.unwrap();
    }
    assert_spread().await;
}
