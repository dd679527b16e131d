//! Cases for the lock itself. A database that grants leases has no such lock apart from the token.

use fencegate::internal::{
    lock::{LockRequest, RequestTimeout},
    types::token::LockOwner,
};
use testkit::{LockCalls, backend::name, wait_for_releases};

use super::{LONG_TTL, TwoClients, start};

conformance! {
    etcd
    zookeeper
    redis
    redlock
    : { abandoned_request_spares_the_lock_of_its_retry }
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
