//! The cases that every lock service has to pass.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use fencegate::{
    AcquireOptions, Error, Locks, Nonce,
    internal::{
        database::QueueDeadline,
        fence::{TakeCondition, TakeRequest},
        lease::LeaseKind,
        lock::RequestTimeout,
    },
};
use futures::poll;
use testkit::{
    backend::{name, until_queued},
    eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
    wait_for_releases,
};
use tokio::task::JoinSet;

use super::{LONG_TTL, TwoClients, acquire, assert_held};

pub async fn token_numbers_rise_after_release_and_expiry(f: &TwoClients) {
    let first = acquire(&f.one, "f", f.once()).await;
    f.one.release(&first.fence, &first.token).await.unwrap();
    let second = acquire(&f.other, "f", f.expiring()).await;
    assert!(second.token.number() > first.token.number());
    // No client releases this one.
    let third = acquire(&f.one, "f", f.waiting()).await;
    assert!(third.token.number() > second.token.number());
}

pub async fn one_client_holds_a_fence(f: &TwoClients) {
    let held = acquire(&f.one, "f", f.once()).await;
    assert_held(&f.one, "f", f.once()).await;
    assert_held(&f.other, "f", f.once()).await;
    f.one.release(&held.fence, &held.token).await.unwrap();
    let next = acquire(&f.other, "f", f.expiring()).await;
    assert!(next.term.ttl >= f.ttl);
}

pub async fn waiter_gets_the_fence_when_it_is_released(f: &TwoClients) {
    let held = acquire(&f.one, "f", f.once()).await;
    let waiter = tokio::spawn({
        let (other, mut options) = (f.other.clone(), f.waiting());
        // A waiter that is not woken would try again at the end of its wait.
        options.wait = LONG_TTL;
        async move {
            let next = acquire(&other, "f", options).await;
            assert!(!next.term.deadline.has_passed());
            next
        }
    });
    until_queued(&f.other, "f").await;
    assert!(!waiter.is_finished());
    f.one.release(&held.fence, &held.token).await.unwrap();
    let next = in_time(waiter).await.unwrap();
    assert!(next.token.number() > held.token.number());
}

pub async fn waiter_gets_the_fence_when_the_lease_expires_and_not_before(f: &TwoClients) {
    let held = acquire(&f.one, "f", f.expiring()).await;
    let next = acquire(&f.other, "f", f.waiting()).await;
    assert!(
        held.term.deadline.has_passed(),
        "two clients believe that they hold the fence"
    );
    assert!(next.token.number() > held.token.number());
    f.backend.assert_stale("f", &held.token, "k").await;
    f.backend.put("f", &next.token, "k", "x").await.unwrap();
}

pub async fn wait_that_runs_out_leaves_no_waiter(f: &TwoClients) {
    let held = acquire(&f.one, "f", f.once()).await;
    let (wait, started) = (Duration::from_millis(200), Instant::now());
    assert_held(&f.other, "f", AcquireOptions { wait, ..f.once() }).await;
    assert!(started.elapsed() >= wait);
    f.one.release(&held.fence, &held.token).await.unwrap();
    // A waiter that is still in a queue would have the fence now.
    acquire(&f.one, "f", f.once()).await;
}

pub async fn renewed_lease_lasts(f: &TwoClients) {
    // It connects before the time runs.
    acquire(&f.other, "g", f.once()).await;
    let options = AcquireOptions {
        ttl: f.ttl.max(Duration::from_secs(2)),
        ..f.once()
    };
    let held = acquire(&f.one, "f", options).await;
    let (mut term, started) = (held.term, Instant::now());
    while started.elapsed() < held.term.ttl * 2 {
        tokio::time::sleep(held.term.ttl / 4).await;
        let renewed = f.one.renew(&held.fence, &held.token).await.unwrap();
        assert!(renewed.deadline > term.deadline);
        term = renewed;
        assert_held(&f.other, "f", f.once()).await;
    }
    f.one.release(&held.fence, &held.token).await.unwrap();
}

pub async fn expired_lease_is_not_renewed(f: &TwoClients) {
    let held = acquire(&f.one, "f", f.expiring()).await;
    let next = acquire(&f.other, "f", f.waiting()).await;
    let renewed = f.one.renew(&held.fence, &held.token).await;
    assert!(
        matches!(renewed, Err(Error::LeaseLost)),
        "another client holds it: {renewed:?}"
    );
    f.other.release(&next.fence, &next.token).await.unwrap();
    let renewed = f.one.renew(&held.fence, &held.token).await;
    assert!(
        matches!(renewed, Err(Error::LeaseLost)),
        "no client holds it: {renewed:?}"
    );
    acquire(&f.other, "f", f.once()).await;
}

/// The machine was suspended, or the service has lost its locks.
pub async fn expired_lease_that_nobody_took_goes_on(f: &TwoClients) {
    // It connects before the time runs.
    acquire(&f.other, "g", f.once()).await;
    let before = f
        .backend
        .locks
        .fences()
        .state(&name("f"), QueueDeadline::NONE)
        .await
        .unwrap();
    // The database resumes a lease for the TTL of its acquisition.
    let ttl = if f.one.service().is_some() {
        f.ttl
    } else {
        f.ttl * 3
    };
    let held = acquire(&f.one, "f", AcquireOptions { ttl, ..f.once() }).await;
    eventually(CONDITION_TIMEOUT, async || {
        let status = f.one.status(&held.fence).await.unwrap();
        held.term.deadline.has_passed() && status.holder.is_none()
    })
    .await;
    let resumed = f.one.resume(&held.fence, &held.token, f.ttl * 3).await.unwrap();
    assert!(!resumed.deadline.has_passed());
    assert_held(&f.other, "f", f.once()).await;
    if f.one.service().is_some() {
        // A client that had the lock in between, and comes late.
        let late = TakeRequest {
            fence: &held.fence,
            before: &before,
            condition: TakeCondition::Above(held.token.number() + 1000),
            nonce: &Nonce::random(),
            service: "test",
            label: "",
            once: None,
            ttl: None,
        };
        assert_eq!(
            f.backend
                .locks
                .fences()
                .take(&late, QueueDeadline::NONE)
                .await
                .unwrap(),
            None
        );
    }
    f.backend.put("f", &held.token, "k", "goes on").await.unwrap();

    let next = acquire(&f.other, "f", f.waiting()).await;
    let taken = f.one.resume(&held.fence, &held.token, f.ttl).await;
    assert!(matches!(taken, Err(Error::LeaseLost)), "{taken:?}");
    f.other.release(&next.fence, &next.token).await.unwrap();
    let taken = f.one.resume(&held.fence, &held.token, f.ttl).await;
    assert!(matches!(taken, Err(Error::LeaseLost)), "{taken:?}");
    // It has left no lock behind.
    acquire(&f.other, "f", f.once()).await;
}

pub async fn release_affects_its_own_lease_only(f: &TwoClients) {
    let old = acquire(&f.one, "f", f.expiring()).await;
    // The last server of a Redlock may grant the lock after the majority, and keep it for longer.
    wait_for_releases().await;
    let expired_everywhere = tokio::time::sleep(f.ttl + Duration::from_millis(10));
    let new = acquire(&f.other, "f", f.waiting()).await;
    expired_everywhere.await;
    for locks in [&f.one, &f.other] {
        assert!(!locks.release(&old.fence, &old.token).await.unwrap());
    }
    assert_held(&f.one, "f", f.once()).await;
    f.other.renew(&new.fence, &new.token).await.unwrap();
    assert!(f.other.release(&new.fence, &new.token).await.unwrap());
    assert!(!f.other.release(&new.fence, &new.token).await.unwrap());
    acquire(&f.one, "f", f.once()).await;
}

pub async fn another_process_renews_and_releases(f: &TwoClients) {
    let held = acquire(&f.one, "f", f.once()).await;
    for locks in [&f.other, &f.one, &f.other, &f.one] {
        locks.renew(&held.fence, &held.token).await.unwrap();
    }
    assert!(f.other.release(&held.fence, &held.token).await.unwrap());
    eventually(CONDITION_TIMEOUT, async || {
        matches!(f.one.renew(&held.fence, &held.token).await, Err(Error::LeaseLost))
    })
    .await;
    let next = acquire(&f.other, "f", f.waiting()).await;
    f.one.release(&held.fence, &held.token).await.unwrap();
    f.other.renew(&next.fence, &next.token).await.unwrap();
}

pub async fn repeated_request_gets_the_same_lease(f: &TwoClients) {
    let options = AcquireOptions {
        nonce: Some(Nonce::random()),
        ..f.once()
    };
    let held = acquire(&f.one, "f", options.clone()).await;
    for wait in [Duration::ZERO, CONDITION_TIMEOUT] {
        let options = AcquireOptions {
            wait,
            ..options.clone()
        };
        assert_eq!(acquire(&f.one, "f", options.clone()).await.token, held.token);
        assert_eq!(acquire(&f.other, "f", options).await.token, held.token);
    }
    assert_held(&f.other, "f", f.once()).await;
    f.backend.put("f", &held.token, "k", "x").await.unwrap();
    f.one.release(&held.fence, &held.token).await.unwrap();
    let next = acquire(&f.one, "f", options).await;
    assert!(
        next.token.number() > held.token.number(),
        "a released token never comes back"
    );
}

/// It is not refused by its own lease, and does not wait behind a client that waits for this lease.
pub async fn repeated_request_overtakes_the_waiters_of_its_process(f: &TwoClients) {
    let options = AcquireOptions {
        nonce: Some(Nonce::random()),
        ..f.once()
    };
    let held = acquire(&f.one, "f", options.clone()).await;
    let mut waiter = pin!(acquire(&f.one, "f", f.waiting()));
    assert!(poll!(waiter.as_mut()).is_pending());
    for wait in [Duration::ZERO, CONDITION_TIMEOUT] {
        let options = AcquireOptions {
            wait,
            ..options.clone()
        };
        assert_eq!(acquire(&f.one, "f", options).await.token, held.token);
    }
    f.one.release(&held.fence, &held.token).await.unwrap();
    waiter.await;
}

/// Some are dropped before they ask, some in the middle, some while they wait, some as they get the fence.
pub async fn dropped_waiters_leave_nothing(f: &TwoClients) {
    let options = f.waiting();
    let held = acquire(&f.one, "f", options.clone()).await;
    let start = |i: u64| {
        let locks = if i.is_multiple_of(2) { &f.one } else { &f.other }.clone();
        let (options, patience) = (options.clone(), Duration::from_micros(i * 7919 % 500_000));
        tokio::spawn(async move {
            let acquired = tokio::time::timeout(patience, locks.acquire_grant(&name("f"), options)).await;
            let grant = acquired.ok()?.unwrap();
            Some(locks.release(&grant.fence, &grant.token).await.unwrap())
        })
    };
    let waiters: Vec<_> = (0..500).map(start).collect();
    for waiter in waiters {
        assert_eq!(waiter.await.unwrap(), None, "a waiter got a fence that is held");
    }
    let waiters: Vec<_> = (500..1000).map(start).collect();
    f.one.release(&held.fence, &held.token).await.unwrap();
    for waiter in waiters {
        waiter.await.unwrap();
    }
    wait_for_releases().await;
    eventually(CONDITION_TIMEOUT, async || {
        let status = f.one.status(&name("f")).await.unwrap();
        status.holder.is_none() && status.waiting.is_none_or(|waiting| waiting == 0)
    })
    .await;
    acquire(&f.other, "f", f.waiting()).await;
}

pub async fn status_names_the_holder(f: &TwoClients) {
    assert!(f.one.status(&name("f")).await.unwrap().holder.is_none());
    // No longer than ZooKeeper's sessions last.
    let ttl = Duration::from_secs(30);
    let held = acquire(&f.one, "f", AcquireOptions { ttl, ..f.once() }).await;
    for locks in [&f.one, &f.other] {
        let holder = locks
            .status(&name("f"))
            .await
            .unwrap()
            .holder
            .expect("a client holds it");
        assert_eq!((&*holder.label, holder.is_external), ("worker-7", false));
        assert!(
            holder.expires_in <= Some(held.term.ttl),
            "{:?}",
            holder.expires_in
        );
        let fence = locks.fences().fence(&name("f")).await.unwrap().unwrap();
        assert_eq!(
            (fence.number, &*fence.service),
            (held.token.number(), locks.service_name())
        );
    }
    f.one.release(&held.fence, &held.token).await.unwrap();
    assert!(f.other.status(&name("f")).await.unwrap().holder.is_none());
}

pub async fn force_release_ends_the_lease_and_frees_the_fence(f: &TwoClients) {
    let held = acquire(&f.one, "f", f.once()).await;
    let waiter = tokio::spawn({
        let (other, options) = (f.other.clone(), f.waiting());
        async move { acquire(&other, "f", options).await }
    });
    until_queued(&f.other, "f").await;
    f.other.force_release(&held.fence, None).await.unwrap();
    let next = waiter.await.unwrap();
    f.backend.assert_stale("f", &held.token, "k").await;
    eventually(CONDITION_TIMEOUT, async || {
        matches!(f.one.renew(&held.fence, &held.token).await, Err(Error::LeaseLost))
    })
    .await;
    f.backend.put("f", &next.token, "k", "x").await.unwrap();
    f.one.force_release(&name("free"), None).await.unwrap();
    acquire(&f.one, "free", f.once()).await;
}

pub async fn fences_with_any_name_are_independent(f: &TwoClients) {
    let longest = "x".repeat(200);
    let names = [
        "a",
        "a:b",
        "ab",
        "a b",
        "a%2Fb",
        "ünï cödé 🦀",
        "*",
        "\\",
        "'",
        "..a",
        "_c_",
        longest.as_str(),
    ];
    let mut held = Vec::new();
    for name in names {
        held.push(acquire(&f.one, name, f.once()).await);
    }
    for (name, held) in names.into_iter().zip(held) {
        f.one.release(&held.fence, &held.token).await.unwrap();
        acquire(&f.other, name, f.once()).await;
    }
}

/// Machines whose clocks differ start the same short job, one after the other.
pub async fn reserved_fence_is_acquired_once(f: &TwoClients) {
    let an_hour = LeaseKind::Once(LONG_TTL);
    for fence in ["released", "expired"] {
        let mut machines = JoinSet::new();
        for locks in [&f.one, &f.other].repeat(4) {
            let (locks, options) = (locks.clone(), f.expiring());
            machines.spawn(async move {
                let acquired = locks
                    .acquire_grant_as(&name(fence), an_hour, options, RequestTimeout::DEFAULT)
                    .await
                    .unwrap();
                if let Ok(lease) = &acquired
                    && fence == "released"
                {
                    locks.release(&lease.fence, &lease.token).await.unwrap();
                }
                acquired
            });
        }
        let answers = machines.join_all().await;
        let ran = answers.iter().filter(|answer| answer.is_ok()).count();
        assert_eq!(ran, 1, "{answers:?}");
        let lease = answers.into_iter().find_map(Result::ok).unwrap();
        while !lease.term.deadline.has_passed() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        for locks in [&f.one, &f.other] {
            for is_job in [false, true] {
                let reserved = format!("{fence} is held by a reservation of worker-7, which ends in 59m");
                // The error names the reservation only if the database tells it within a quarter of a second.
                eventually(CONDITION_TIMEOUT, async || {
                    let early = match is_job {
                        true => {
                            locks
                                .acquire_with(
                                    fence,
                                    AcquireOptions {
                                        once: Some(LONG_TTL),
                                        ..f.once()
                                    },
                                )
                                .await
                        }
                        false => locks.acquire_with(fence, f.once()).await,
                    };
                    let error = early.expect_err("the fence is reserved");
                    assert!(matches!(error, Error::Held { .. }), "{error}");
                    error.to_string().starts_with(&reserved)
                        && error.expires_in() > Some(LONG_TTL - CONDITION_TIMEOUT)
                })
                .await;
            }
        }
        f.one.force_release(&name(fence), None).await.unwrap();
        acquire(&f.other, fence, f.once()).await;
    }
    // A waiter gets the fence when the time is over, and not before.
    let (once, started) = (Duration::from_secs(3), Instant::now());
    let first = f
        .one
        .acquire_grant_as(
            &name("short"),
            LeaseKind::Once(once),
            f.once(),
            RequestTimeout::DEFAULT,
        )
        .await;
    let first = first.unwrap().unwrap();
    f.one.release(&first.fence, &first.token).await.unwrap();
    let next = acquire(&f.other, "short", f.waiting()).await;
    assert!(started.elapsed() >= once && next.token.number() > first.token.number());
}

pub async fn group_acquires_all_fences_or_none(f: &TwoClients) {
    let options = f.once();
    let group = f.one.acquire_many(["b", "a"], options.clone()).await.unwrap();
    let held = f
        .other
        .acquire_many(["c", "b"], options.clone())
        .await
        .unwrap_err();
    assert!(matches!(held, Error::Held { .. }), "{held}");
    group.release().await.unwrap();
    f.other
        .acquire_many(["c", "b", "a"], options)
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

/// 100 clients acquire the fence once each. One holds it at a time, and the numbers rise.
async fn take_turns(f: &TwoClients, processes: &[&Locks]) {
    let is_held = Arc::new(AtomicBool::new(false));
    let last_number = Arc::new(AtomicI64::new(0));
    let mut waiters = JoinSet::new();
    for i in 0..100 {
        let locks = processes[i % processes.len()].clone();
        let (is_held, last_number) = (is_held.clone(), last_number.clone());
        let options = AcquireOptions {
            ttl: Duration::from_secs(10),
            wait: CONDITION_TIMEOUT * 4,
            ..f.once()
        };
        waiters.spawn(async move {
            let grant = acquire(&locks, "f", options).await;
            assert!(
                !is_held.swap(true, Ordering::SeqCst),
                "two clients hold the fence"
            );
            let before = last_number.swap(grant.token.number(), Ordering::SeqCst);
            assert!(
                before < grant.token.number(),
                "{before} came before {}",
                grant.token
            );
            tokio::task::yield_now().await;
            assert!(is_held.swap(false, Ordering::SeqCst));
            locks.release(&grant.fence, &grant.token).await.unwrap();
        });
    }
    waiters.join_all().await;
}

pub async fn hundred_waiters_take_turns_in_one_process(f: &TwoClients) {
    take_turns(f, &[&f.one]).await;
}

pub async fn hundred_waiters_take_turns_in_two_processes(f: &TwoClients) {
    take_turns(f, &[&f.one, &f.other]).await;
}

pub async fn busy_process_does_not_starve_another(f: &TwoClients) {
    let (acquired, is_over) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let options = AcquireOptions {
        ttl: Duration::from_secs(10),
        wait: CONDITION_TIMEOUT * 4,
        ..f.once()
    };
    let mut busy = JoinSet::new();
    for _ in 0..8 {
        let (one, acquired, is_over, options) =
            (f.one.clone(), acquired.clone(), is_over.clone(), options.clone());
        busy.spawn(async move {
            while !is_over.load(Ordering::SeqCst) {
                let grant = acquire(&one, "f", options.clone()).await;
                acquired.fetch_add(1, Ordering::SeqCst);
                one.release(&grant.fence, &grant.token).await.unwrap();
            }
        });
    }
    eventually(CONDITION_TIMEOUT, async || acquired.load(Ordering::SeqCst) > 8).await;
    for _ in 0..3 {
        let started = Instant::now();
        let grant = acquire(&f.other, "f", options.clone()).await;
        f.other.release(&grant.fence, &grant.token).await.unwrap();
        assert!(started.elapsed() < CONDITION_TIMEOUT, "{:?}", started.elapsed());
    }
    is_over.store(true, Ordering::SeqCst);
    busy.join_all().await;
}
