//! How soon a waiter gets a released fence.
//! These tests measure real time, so they have the machine for themselves.

use std::time::{Duration, Instant};

use fencegate::AcquireOptions;
use testkit::backend::until_queued;

use super::{TwoClients, acquire, start};

conformance! {
    sqlite
    postgres
    etcd
    zookeeper
    redis
    redlock
    : { waiter_gets_the_fence_soon_after_the_release }
}

async fn waiter_gets_the_fence_soon_after_the_release(f: &TwoClients) {
    for (waiter, fence) in [(&f.one, "same-process"), (&f.other, "other-process")] {
        let held = acquire(&f.one, fence, f.once()).await;
        let wait = async {
            let ttl = Duration::from_secs(2);
            let next = acquire(waiter, fence, AcquireOptions { ttl, ..f.waiting() }).await;
            assert!(!next.term.deadline.has_passed());
            Instant::now()
        };
        let release = async {
            until_queued(waiter, fence).await;
            f.one.release(&held.fence, &held.token).await.unwrap();
            Instant::now()
        };
        let (acquired, released) = tokio::join!(wait, release);
        let delay = acquired - released;
        assert!(delay < Duration::from_secs(2), "{fence}: {delay:?}");
    }
}
