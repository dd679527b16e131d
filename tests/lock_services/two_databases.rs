//! Two databases share a lock service and a prefix, and have a fence with the same name.

use std::time::Duration;

use fencegate::{AcquireOptions, connect};
use testkit::{
    Backend, Etcd, Redis, ZooKeeper,
    backend::{etcd_url, name},
};

async fn forced_release_ends_only_the_lease_of_its_database(locks: &str) {
    let backend = Backend::with_locks(locks).await;
    let other_url = backend.postgres.as_ref().unwrap().create_database().await;
    Backend::at(&other_url).await;
    let options = AcquireOptions {
        ttl: Duration::from_secs(60),
        ..AcquireOptions::default()
    };
    let fence = name("f");
    let held = backend.locks.acquire_grant(&fence, options).await.unwrap();
    let other = connect(&other_url, Some(locks)).await.unwrap();
    other.force_release(&fence, None).await.unwrap();
    backend.locks.renew(&fence, &held.token).await.unwrap();

    let operator = connect(&backend.url, Some(locks)).await.unwrap();
    operator.force_release(&fence, None).await.unwrap();
    assert!(operator.status(&fence).await.unwrap().holder.is_none());
}

#[tokio::test]
async fn forced_release_in_etcd() {
    let server = Etcd::start().await;
    forced_release_ends_only_the_lease_of_its_database(&etcd_url(&server)).await;
}

#[tokio::test]
async fn forced_release_in_zookeeper() {
    let server = ZooKeeper::start().await;
    forced_release_ends_only_the_lease_of_its_database(&format!("zookeeper://{}", server.endpoint())).await;
}

#[tokio::test]
async fn forced_release_in_redis() {
    let server = Redis::start().await;
    forced_release_ends_only_the_lease_of_its_database(&server.url()).await;
}
