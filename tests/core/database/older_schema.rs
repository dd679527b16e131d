//! Leases work on the schemas of earlier releases, from 0.1.1 on.

use std::time::Duration;

use fencegate::{AcquireOptions, Error, Lease, Outcome};

use crate::{
    leases::lock_to_token::{TestLocks, nothing},
    support::{
        Backend,
        backend::name,
        baseline::{BASELINES, V0_1_0, V0_1_1},
    },
};

const TTL: Duration = Duration::from_secs(30);

#[track_caller]
fn assert_names_migration(acquired: Result<Lease, Error>) {
    let error = acquired.unwrap_err();
    assert!(error.to_string().contains("fencegate migrate"), "{error}");
}

#[tokio::test]
async fn released_calls_work_and_new_ones_name_the_migration() {
    for baseline in BASELINES {
        println!("{baseline:?}");
        let (server, _) = baseline.restore().await;
        let backend = Backend::open(&server.url(), None, TTL).await;
        if baseline == V0_1_0 {
            assert_names_migration(backend.locks.acquire("f", TTL).await);
            continue;
        }
        for locks in [
            backend.locks.clone(),
            TestLocks::new(Some(5), nothing()).with(&backend),
        ] {
            let lease = locks.acquire("f", TTL).await.unwrap();
            lease.renew().await.unwrap();
            lease
                .begin(&backend.pool())
                .await
                .unwrap()
                .commit()
                .await
                .unwrap();
            backend.put("f", lease.token(), "k", "x").await.unwrap();
            lease.finish(Outcome::Succeeded).await.unwrap();
            let fence = locks.fences().fence(&name("f")).await.unwrap();
            assert!(!fence.unwrap().is_held);
        }

        let slot = backend
            .locks
            .acquire_slot("g", 2, AcquireOptions::default())
            .await;
        if baseline == V0_1_1 {
            assert_names_migration(slot);
        } else {
            slot.unwrap().release().await.unwrap();
        }
    }
}
