//! Events on the connection, and the outcomes that are allowed.

use std::time::{Duration, Instant};

use fencegate::{AcquireOptions, DatabaseError, Error, Nonce, internal::lease::LeaseGrant};
use testkit::{backend::name, eventually, eventually::CONDITION_TIMEOUT};

use super::{FENCE_NAME, LONG_TTL, ProxiedLockService};

/// Checks that the fence can be acquired, though a lock that was left behind would last for an hour.
async fn until_free(f: &ProxiedLockService) {
    eventually(CONDITION_TIMEOUT, async || {
        let options = AcquireOptions {
            wait: Duration::from_millis(500),
            ..f.waiting(LONG_TTL)
        };
        match f.direct.acquire_grant(&name(FENCE_NAME), options).await {
            Ok(grant) => f.direct.release(&grant.fence, &grant.token).await.is_ok(),
            Err(error) => {
                println!("not free yet: {error}");
                false
            }
        }
    })
    .await;
}

/// Checks that an error says that the service did not answer.
#[track_caller]
fn assert_no_answer(error: &Error) {
    assert!(
        matches!(
            error,
            Error::LockServiceUnavailable { .. }
                | Error::Database(DatabaseError::Unavailable(_) | DatabaseError::OutcomeUnknown(_))
        ),
        "{error:?}"
    );
}

/// Returns the lease, or nothing after a clear error.
fn granted(acquired: Result<LeaseGrant, Error>) -> Option<LeaseGrant> {
    acquired.inspect_err(assert_no_answer).ok()
}

async fn acquire(f: &ProxiedLockService) -> LeaseGrant {
    f.through
        .acquire_grant(&name(FENCE_NAME), f.waiting(LONG_TTL))
        .await
        .unwrap()
}

async fn release(f: &ProxiedLockService, grant: &LeaseGrant) {
    eventually(CONDITION_TIMEOUT, async || {
        f.through.release(&grant.fence, &grant.token).await.is_ok()
    })
    .await;
}

/// Renews until the service answers. The lease must not be lost.
async fn renew(f: &ProxiedLockService, grant: &LeaseGrant) {
    eventually(CONDITION_TIMEOUT, async || {
        match f.through.renew(&grant.fence, &grant.token).await {
            Err(Error::LeaseLost) => panic!("the lease was lost"),
            renewed => renewed.is_ok(),
        }
    })
    .await;
}

async fn cut_after(f: &ProxiedLockService, microseconds: u64) {
    tokio::time::sleep(Duration::from_micros(microseconds)).await;
    f.proxy.cut();
}

pub async fn connection_is_cut_during_an_acquisition(f: ProxiedLockService) {
    let mut last = 0;
    for i in 0..12 {
        let fence = name(FENCE_NAME);
        let acquiring = f.through.acquire_grant(&fence, f.waiting(LONG_TTL));
        let (acquired, ()) = tokio::join!(acquiring, cut_after(&f, i * i * 100));
        if let Some(grant) = granted(acquired) {
            assert!(grant.token.number() > last);
            last = grant.token.number();
            assert!(f.direct.status(&grant.fence).await.unwrap().holder.is_some());
            release(&f, &grant).await;
        }
    }
    until_free(&f).await;
}

pub async fn connection_is_cut_during_a_renewal(f: ProxiedLockService) {
    let grant = acquire(&f).await;
    for i in 0..8 {
        let (renewed, ()) = tokio::join!(
            f.through.renew(&grant.fence, &grant.token),
            cut_after(&f, i * i * 150)
        );
        if let Err(error) = renewed {
            assert_no_answer(&error);
        }
    }
    renew(&f, &grant).await;
    release(&f, &grant).await;
    until_free(&f).await;
}

pub async fn connection_is_cut_during_a_release(f: ProxiedLockService) {
    for i in 0..8 {
        let grant = acquire(&f).await;
        let (released, ()) = tokio::join!(
            f.through.release(&grant.fence, &grant.token),
            cut_after(&f, i * i * 150)
        );
        if let Err(error) = released {
            assert_no_answer(&error);
            release(&f, &grant).await;
        }
        until_free(&f).await;
    }
}

/// The server acts, and the client does not learn of it.
pub async fn reply_to_a_request_is_lost(f: ProxiedLockService) {
    let names_the_fence = |chunk: &[u8]| {
        chunk
            .windows(FENCE_NAME.len())
            .any(|part| part == FENCE_NAME.as_bytes())
    };
    let options = AcquireOptions {
        nonce: Some(Nonce::random()),
        ..f.waiting(LONG_TTL)
    };
    let lost = f.proxy.cut_on_request(names_the_fence);
    let first = granted(f.through.acquire_grant(&name(FENCE_NAME), options.clone()).await);
    lost.await.unwrap();
    // The client repeats its request, and gets the lease that it has.
    let again = f.through.acquire_grant(&name(FENCE_NAME), options).await.unwrap();
    if let Some(first) = first {
        assert_eq!(first.token, again.token);
    }
    drop(f.proxy.cut_on_request(names_the_fence));
    if let Err(error) = f.through.release(&again.fence, &again.token).await {
        assert_no_answer(&error);
        release(&f, &again).await;
    }
    let next = f
        .direct
        .acquire_grant(&name(FENCE_NAME), f.waiting(LONG_TTL))
        .await
        .unwrap();
    // A second release leaves the next holder alone.
    release(&f, &again).await;
    f.direct.renew(&next.fence, &next.token).await.unwrap();
    f.direct.release(&next.fence, &next.token).await.unwrap();
    until_free(&f).await;
}

pub async fn acquisition_is_dropped_while_the_server_is_silent(f: ProxiedLockService) {
    for only_replies in [true, false] {
        for patience in [0, 2, 10, 50, 300] {
            match only_replies {
                true => f.proxy.pause_replies(),
                false => f.proxy.pause(),
            }
            let fence = name(FENCE_NAME);
            let acquiring = f.through.acquire_grant(&fence, f.waiting(LONG_TTL));
            let dropped = tokio::time::timeout(Duration::from_millis(patience), acquiring).await;
            assert!(dropped.is_err(), "{dropped:?}");
            f.proxy.resume();
        }
        until_free(&f).await;
    }
}

pub async fn acquisition_is_dropped_while_the_server_is_unreachable(mut f: ProxiedLockService) {
    for patience in [2, 30] {
        f.proxy.pause_replies();
        let fence = name(FENCE_NAME);
        let acquiring = f.through.acquire_grant(&fence, f.waiting(LONG_TTL));
        assert!(
            tokio::time::timeout(Duration::from_millis(patience), acquiring)
                .await
                .is_err()
        );
        f.proxy.refuse(true).await;
        f.proxy.cut();
        f.proxy.resume();
        tokio::time::sleep(Duration::from_secs(1)).await;
        f.proxy.refuse(false).await;
        until_free(&f).await;
    }
}

pub async fn server_is_silent_for_five_seconds(f: ProxiedLockService) {
    let grant = acquire(&f).await;
    f.proxy.pause();
    let (started, other) = (Instant::now(), name("another"));
    let once = AcquireOptions {
        ttl: LONG_TTL,
        ..AcquireOptions::default()
    };
    let calls = async {
        tokio::join!(
            f.through.acquire_grant(&other, once),
            f.through.renew(&grant.fence, &grant.token),
            f.through.status(&grant.fence)
        )
    };
    // No call waits much longer than the service's own timeouts.
    let answers = tokio::time::timeout(Duration::from_secs(25), calls).await;
    let (acquired, renewed, status) = answers.unwrap_or_else(|_| panic!("a call waits without a limit"));
    for error in [acquired.map(drop), renewed.map(drop), status.map(drop)] {
        assert_no_answer(&error.expect_err("the network is silent"));
    }
    tokio::time::sleep(Duration::from_secs(5).saturating_sub(started.elapsed())).await;
    f.proxy.resume();
    renew(&f, &grant).await;
    release(&f, &grant).await;
    until_free(&f).await;
}

pub async fn expired_lease_behind_a_silent_network_is_not_renewed(f: ProxiedLockService) {
    let grant = f
        .through
        .acquire_grant(&name(FENCE_NAME), f.waiting(f.ttl))
        .await
        .unwrap();
    f.proxy.pause();
    let next = f
        .direct
        .acquire_grant(&name(FENCE_NAME), f.waiting(f.ttl))
        .await
        .unwrap();
    assert!(
        grant.term.deadline.has_passed(),
        "two clients believe that they hold the fence"
    );
    assert!(next.token.number() > grant.token.number());
    f.proxy.resume();
    eventually(CONDITION_TIMEOUT, async || {
        match f.through.renew(&grant.fence, &grant.token).await {
            Ok(_) => panic!("an expired lease was renewed"),
            Err(error) => matches!(error, Error::LeaseLost),
        }
    })
    .await;
}

pub async fn server_is_restarted(mut f: ProxiedLockService) {
    let grant = acquire(&f).await;
    let waiter = tokio::spawn({
        let (through, options) = (f.through.clone(), f.waiting(LONG_TTL));
        async move { through.acquire_grant(&name(FENCE_NAME), options).await }
    });
    f.server.restart().await;
    renew(&f, &grant).await;
    release(&f, &grant).await;
    let next = match granted(waiter.await.unwrap()) {
        Some(next) => next,
        None => {
            let mut next = None;
            eventually(CONDITION_TIMEOUT, async || {
                next = f
                    .through
                    .acquire_grant(&name(FENCE_NAME), f.waiting(LONG_TTL))
                    .await
                    .ok();
                next.is_some()
            })
            .await;
            next.unwrap()
        }
    };
    assert!(next.token.number() > grant.token.number());
    release(&f, &next).await;
    until_free(&f).await;
}

/// The second request finds the first one in the local queue, which proves no holder.
pub async fn free_fence_is_not_held_while_the_server_is_silent(f: ProxiedLockService) {
    f.proxy.pause();
    let (locks, waiting) = (f.through.clone(), f.waiting(LONG_TTL));
    let first = tokio::spawn(async move { locks.acquire_grant(&name(FENCE_NAME), waiting).await });
    eventually(CONDITION_TIMEOUT, async || {
        !f.through.locally_awaited_fences().is_empty()
    })
    .await;
    let fence = name(FENCE_NAME);
    let second = f.through.acquire_grant(&fence, AcquireOptions::default()).await;
    assert_no_answer(&second.unwrap_err());
    first.abort();
}
