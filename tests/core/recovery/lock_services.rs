//! Lock services that lose their data or go back. The database keeps its own.

use std::{path::Path, time::Duration};

use fencegate::{Error, Locks};
use testkit::{
    Backend, Etcd, Redis, ZooKeeper,
    backend::{etcd_url, name},
    folder,
};

use super::{RecoveryScenario, SecondLease};

/// Short, because a restored lock service has the first client's lock until it expires.
const SHORT_TTL: Duration = Duration::from_secs(3);

async fn backend(locks: &str) -> Backend {
    Backend::with_locks(locks).await
}

fn copy(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .arg(from)
        .arg(to)
        .status();
    assert!(copied.unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_is_restored_from_a_snapshot() {
    for cluster in ["etcd-cluster", "another-cluster"] {
        let mut etcd = Etcd::builder().quick().start().await;
        let backend = backend(&etcd_url(&etcd)).await;
        let mut scenario = RecoveryScenario::begin(&backend, SHORT_TTL).await;
        let folder = folder("snapshot");
        let snapshot = folder.path().join("snapshot");
        etcd.control(&["snapshot", "save", snapshot.to_str().unwrap()]);
        scenario.go_on().await;
        etcd.restore(&snapshot, cluster).await;
        scenario.end(SecondLease::IsOver).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_has_its_data_folder_put_back() {
    let mut etcd = Etcd::builder().quick().start().await;
    let backend = backend(&etcd_url(&etcd)).await;
    let mut scenario = RecoveryScenario::begin(&backend, SHORT_TTL).await;
    let folder = folder("copy");
    let copied = folder.path().join("data");
    etcd.process().terminate().await;
    copy(&etcd.data(), &copied);
    etcd.restart().await;
    scenario.go_on().await;
    etcd.process().terminate().await;
    std::fs::remove_dir_all(etcd.data()).unwrap();
    copy(&copied, &etcd.data());
    etcd.restart().await;
    scenario.end(SecondLease::IsOver).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zookeeper_loses_its_data() {
    let mut zookeeper = ZooKeeper::start().await;
    let backend = backend(&format!("zookeeper://{}", zookeeper.endpoint())).await;
    let mut scenario = RecoveryScenario::begin(&backend, SHORT_TTL).await;
    scenario.go_on().await;
    zookeeper.restart_empty().await;
    scenario.end(SecondLease::IsOver).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_loses_its_data() {
    let redis = Redis::start().await;
    let backend = backend(&redis.url()).await;
    let mut scenario = RecoveryScenario::begin(&backend, SHORT_TTL).await;
    scenario.go_on().await;
    redis.delete_all_keys().await;
    scenario.end(SecondLease::IsOver).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn majority_of_a_redlock_loses_its_data() {
    let (a, b, c) = tokio::join!(Redis::start(), Redis::start(), Redis::start());
    let backend = backend(&format!(
        "redlock://{},{},{}",
        a.endpoint(),
        b.endpoint(),
        c.endpoint()
    ))
    .await;
    let mut scenario = RecoveryScenario::begin(&backend, SHORT_TTL).await;
    scenario.go_on().await;
    for instance in [&a, &b] {
        instance.delete_all_keys().await;
    }
    scenario.end(SecondLease::IsOver).await;
}

/// Redis, Postgres, etcd and Redis again, one after the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_lock_service_is_configured() {
    let (redis, etcd) = tokio::join!(Redis::start(), Etcd::builder().quick().start());
    let mut backend = backend(&redis.url()).await;
    let mut tokens = Vec::new();
    for url in [None, Some(etcd_url(&etcd)), Some(redis.url())] {
        let mut scenario = RecoveryScenario::begin(&backend, SHORT_TTL).await;
        scenario.go_on().await;
        tokens.append(&mut scenario.tokens);
        let locks: Locks = fencegate::connect(&backend.url, url.as_deref()).await.unwrap();
        // A lease of the database goes on under any lock service. The holder of another one learns of the
        // change when it renews its lease. The next holder gets the fence when the lease is over.
        let renewed = locks.renew(&name("f"), tokens.last().unwrap()).await;
        match url == Some(etcd_url(&etcd)) {
            true => assert!(renewed.is_ok(), "{renewed:?}"),
            false => assert!(matches!(renewed, Err(Error::LeaseLost)), "{renewed:?}"),
        }
        backend.locks = locks;
    }
    // This lease has to last while all older tokens are tried.
    let mut scenario = RecoveryScenario::begin(&backend, Duration::from_secs(3600)).await;
    scenario.tokens.splice(0..0, tokens);
    scenario.end(SecondLease::GoesOn).await;
}
