//! A client retries an acquisition in another process, while its first request is still under way.

use std::{future::poll_fn, pin::Pin, task::Poll, time::Duration};

use fencegate::{
    AcquireOptions, FenceName, Locks, Nonce,
    internal::{lease::LeaseGrant, runtime::clock::Moment},
};
use testkit::backend::name;
use tokio::task::JoinSet;

use super::{TwoClients, acquire};

/// Outlasts a stall of the test.
const TTL: Duration = Duration::from_secs(4);

/// An acquisition waits at most about this often.
const MAX_STEPS: usize = 8;

/// The first request pauses at each of its steps, for longer than the TTL. Then it goes on, or is dropped
/// after one more step because its client has disconnected.
pub async fn paused_request_spares_the_lease_of_its_retry(f: &TwoClients) {
    let options = AcquireOptions {
        ttl: TTL,
        ..f.waiting()
    };
    for (locks, fence) in [(&f.one, "a"), (&f.other, "b")] {
        acquire(locks, fence, options.clone()).await;
    }
    let mut cases = JoinSet::new();
    for before in 0..MAX_STEPS {
        for after in [1, usize::MAX] {
            let fence = name(&format!("pause-{before}-{after}"));
            // With the fence's state in the cache, the first step is the request for the lock.
            let earlier = f.one.acquire_grant(&fence, options.clone()).await.unwrap();
            f.one.release(&fence, &earlier.token).await.unwrap();
            let processes = [f.one.clone(), f.other.clone()];
            cases.spawn(pause_and_retry(processes, fence, options.clone(), before, after));
        }
    }
    cases.join_all().await;
}

async fn pause_and_retry(
    [one, other]: [Locks; 2],
    fence: FenceName,
    mut options: AcquireOptions,
    steps_before: usize,
    steps_after: usize,
) {
    options.nonce = Some(Nonce::random());
    let mut first = Box::pin(one.acquire_grant(&fence, options.clone()));
    if run_steps(first.as_mut(), steps_before).await {
        return;
    }
    let lease = other.acquire_grant(&fence, options).await.unwrap();
    renew_for(&other, &lease, TTL + TTL / 10).await;
    let wake = async move {
        run_steps(first.as_mut(), steps_after).await;
    };
    tokio::join!(wake, renew_for(&other, &lease, TTL / 4));
    let renewed = other.renew(&fence, &lease.token).await;
    assert!(renewed.is_ok(), "{fence}: {renewed:?}");
    let current = other.fences().check(&fence, &lease.token.digest()).await;
    assert!(current.is_ok(), "{fence}: {current:?}");
}

/// Polls a future at most this often, and returns whether it has finished.
async fn run_steps(mut future: Pin<&mut impl Future>, mut steps: usize) -> bool {
    poll_fn(|context| {
        if steps > 0 && future.as_mut().poll(context).is_ready() {
            return Poll::Ready(true);
        }
        steps = steps.saturating_sub(1);
        if steps == 0 {
            Poll::Ready(false)
        } else {
            Poll::Pending
        }
    })
    .await
}

async fn renew_for(locks: &Locks, lease: &LeaseGrant, duration: Duration) {
    let end = Moment::now() + duration;
    while !end.has_passed() {
        let renewed = locks.renew(&lease.fence, &lease.token).await;
        assert!(renewed.is_ok(), "{}: {renewed:?}", lease.fence);
        tokio::time::sleep(TTL / 8).await;
    }
}
