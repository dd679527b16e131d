//! How soon a holder learns that its lease is lost.
//! These tests measure real time, so they have the machine for themselves.

use std::time::Duration;

use futures::future::join_all;
use testkit::backend::name;
use tokio::time::timeout;

use super::{RENEWED_TTL, backends, behind_a_proxy};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_lost_by_its_deadline_when_the_database_is_silent() {
    let (_backend, proxy, locks) = behind_a_proxy().await;
    let lease = locks.acquire("f", RENEWED_TTL).await.unwrap();
    proxy.pause();
    let work = lease.run(std::future::pending::<()>());
    let ended = timeout(lease.ttl() + Duration::from_secs(1), work).await;
    assert!(matches!(
        ended.expect("the work outlasts its lease"),
        Err(fencegate::Error::LeaseLost)
    ));
}

#[tokio::test]
async fn lease_is_lost_at_its_next_renewal_after_a_force_release() {
    join_all(backends().await.iter().map(async |backend| {
        let lease = backend.locks.acquire("f", Duration::from_secs(3)).await.unwrap();
        backend.locks.force_release(&name("f"), None).await.unwrap();
        backend.assert_stale("f", lease.token(), "a").await;
        timeout(Duration::from_millis(2500), lease.lost())
            .await
            .expect("lost at the next renewal");
    }))
    .await;
}
