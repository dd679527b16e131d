//! Cases for the lock itself. A database that grants leases has no such lock apart from the token.

use fencegate::{
    Ending, Error, Outcome,
    internal::{
        lock::{LockRequest, RequestTimeout},
        types::token::LockOwner,
    },
};
use testkit::{LockCalls, backend::name, wait_for_releases};

use super::{LONG_TTL, TwoClients, acquire, start};

conformance! {
    etcd
    zookeeper
    redis
    redlock
    : {
        abandoned_request_spares_the_lock_of_its_retry
        lost_lock_is_expired_in_the_history
    }
}

async fn abandoned_request_spares_the_lock_of_its_retry(f: &TwoClients) {
    let one = f.one.service().unwrap();
    let other = f.other.service().unwrap();
    let request = || LockRequest::new(name("f"), LockOwner::from([7; 32]), LONG_TTL);
    for retrying in [one, other] {
        let (first, retry) = (request(), request());
        for (service, request) in [(one, &first), (retrying, &retry)] {
            service.acquire_lock(request).await.unwrap();
            // For the last server of a Redlock.
            wait_for_releases().await;
        }
        one.abandon(&first, RequestTimeout::DEFAULT).await.unwrap();
        retrying.renew_lock(&retry.fence, &retry.owner).await.unwrap();
        retrying.abandon(&retry, RequestTimeout::DEFAULT).await.unwrap();
        wait_for_releases().await;
        assert!(one.lock_status(&retry.fence).await.unwrap().holder.is_none());
    }
}

async fn lost_lock_is_expired_in_the_history(f: &TwoClients) {
    let database = f.one.fences().database_id().await.unwrap();
    for (fence, is_taken_over, outcome, expected) in [
        ("released", false, None, Ending::Expired),
        ("failed", false, Some(Outcome::FAILED), Ending::Expired),
        ("released-late", true, None, Ending::Expired),
        ("job", false, Some(Outcome::Succeeded), Ending::Released),
    ] {
        let lost = acquire(&f.one, fence, f.once()).await;
        // For the last server of a Redlock.
        wait_for_releases().await;
        let service = f.other.service().unwrap();
        service.force_release(&lost.fence, &database).await.unwrap();
        if is_taken_over {
            acquire(&f.other, fence, f.waiting()).await;
        }
        let renewal = f.one.renew(&lost.fence, &lost.token).await;
        assert!(matches!(renewal, Err(Error::LeaseLost)), "{renewal:?}");
        match outcome {
            Some(outcome) => f.one.finish(&lost.fence, &lost.token, outcome).await.unwrap(),
            None => f.one.release(&lost.fence, &lost.token).await.unwrap(),
        };
        let first = f.other.history(fence, 2).await.unwrap().pop();
        let first = first.map(|lease| (lease.number, lease.ending));
        assert_eq!(first, Some((lost.token.number(), expected)), "{fence}");
    }
}
