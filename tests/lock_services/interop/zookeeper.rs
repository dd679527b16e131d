//! The locks of Curator's `InterProcessMutex`, of kazoo's `Lock`, and ours exclude each other.

use std::{path::Path, time::Duration};

use testkit::{LockCalls, Proxy, ZooKeeper, eventually, eventually::CONDITION_TIMEOUT, installed_programs};
use tokio::process::Command;

use super::external_client::{ExternalClient, SharedLock, interop_cases, request};

/// Path of the queue for the fence `a`.
const QUEUE_PATH: &str = "/fencegate/locks/a";

interop_cases! { curator kazoo }

#[tokio::test]
async fn kazoo_acquires_although_the_empty_queue_is_deleted_meanwhile() {
    acquires_although_the_empty_queue_is_deleted_meanwhile(kazoo_command).await;
}

#[tokio::test]
async fn curator_acquires_although_the_empty_queue_is_deleted_meanwhile() {
    acquires_although_the_empty_queue_is_deleted_meanwhile(curator_command).await;
}

async fn acquires_although_the_empty_queue_is_deleted_meanwhile(command: fn(&str) -> Command) {
    let server = ZooKeeper::start().await;
    let locks = testkit::open_lock_service(&format!("zookeeper://{}", server.endpoint())).unwrap();
    let proxy = Proxy::start(server.endpoint()).await;
    let mut theirs = ExternalClient::start(command(&proxy.addr().to_string()));
    // Their program may take a while to start. This lock also keeps the znodes above the queue from being
    // deleted, because Curator creates them again only as often as its retry policy allows.
    assert_eq!(theirs.ask("acquire /fencegate/locks/b 30").await, "acquired");
    let ours = request(Duration::ZERO);
    locks.acquire_lock(&ours).await.unwrap();

    // Hold back the request that creates their znode, whose name contains `lock_` or `lock-`.
    proxy.pause_at_request(|bytes| {
        bytes
            .windows(5)
            .any(|window| window == b"lock_" || window == b"lock-")
    });
    theirs.tell(&format!("acquire {QUEUE_PATH} 30")).await;
    proxy.until_faults_fired().await;
    locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
    let observer = zookeeper_client::Client::connect(&server.endpoint())
        .await
        .unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        observer.check_stat(QUEUE_PATH).await == Ok(None)
    })
    .await;
    proxy.resume();

    assert_eq!(theirs.answer().await, "acquired");
    let refused = locks.acquire_lock(&request(Duration::ZERO)).await;
    assert!(
        matches!(refused, Err(fencegate::Error::Held { .. })),
        "{refused:?}"
    );
}

async fn curator() -> SharedLock {
    start(curator_command).await
}

async fn kazoo() -> SharedLock {
    start(kazoo_command).await
}

async fn start(command: fn(&str) -> Command) -> SharedLock {
    let server = ZooKeeper::start().await;
    let url = format!("zookeeper://{}", server.endpoint());
    SharedLock {
        ours: testkit::open_lock_service(&url).unwrap(),
        url,
        theirs: ExternalClient::start(command(&server.endpoint())),
        lock: QUEUE_PATH.into(),
        _server: Box::new(server),
    }
}

fn kazoo_command(endpoint: &str) -> Command {
    installed_programs::require(Path::new("/usr/lib/python3/dist-packages/kazoo"), "python3-kazoo");
    // Debian's Python, which finds Debian's packages.
    let mut command = Command::new("/usr/bin/python3");
    command.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/lock_services/interop/kazoo_lock.py"
    ));
    command.arg(endpoint);
    command
}

fn curator_command(endpoint: &str) -> Command {
    let (java, class_path) = installed_programs::java_with_curator();
    let mut command = Command::new(java);
    command.args(["-XX:TieredStopAtLevel=1", "-XX:-UsePerfData", "-cp", &class_path]);
    command.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/lock_services/interop/CuratorLock.java"
    ));
    command.arg(endpoint);
    command
}
