//! Locks that were copied from another etcd or ZooKeeper. They belong to no lease or session, and never expire.

use serde_json::{Value, json};
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{Program, assert_json},
};
use zookeeper_client::{Acls, CreateMode};

use crate::in_process_gateway::GatewayBackend;

const QUEUES: &str = "fencegate/locks";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copied_key_in_etcd_needs_a_forced_release() {
    let backend = GatewayBackend::etcd().await;
    backend.client().await.acquire("original").await;
    let endpoint = backend.etcd.as_ref().unwrap().endpoint();
    let mut etcd = etcd_client::Client::connect([endpoint], None).await.unwrap();
    let queue = etcd_client::GetOptions::new().with_prefix();
    let keys = etcd
        .get(format!("{QUEUES}/original/"), Some(queue))
        .await
        .unwrap();
    let key = &keys.kvs()[0];
    let copy = key.key_str().unwrap().replace("original", "copy");
    etcd.put(copy, key.value(), None).await.unwrap();
    assert_forced_release_is_advised(&backend).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copied_znode_in_zookeeper_needs_a_forced_release() {
    let backend = GatewayBackend::zookeeper().await;
    backend.client().await.acquire_for("original", "40s").await;
    let endpoint = backend.zookeeper.as_ref().unwrap().endpoint();
    let zookeeper = zookeeper_client::Client::connect(&endpoint).await.unwrap();
    let (original, copy) = (format!("/{QUEUES}/original"), format!("/{QUEUES}/copy"));
    let name = zookeeper.list_children(&original).await.unwrap().remove(0);
    let (data, _) = zookeeper.get_data(&format!("{original}/{name}")).await.unwrap();
    let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
    zookeeper.create(&copy, b"", &persistent).await.unwrap();
    zookeeper
        .create(&format!("{copy}/{name}"), &data, &persistent)
        .await
        .unwrap();
    assert_forced_release_is_advised(&backend).await;
}

async fn assert_forced_release_is_advised(backend: &GatewayBackend) {
    let (client, program) = (backend.client().await, Program::new());
    // The database knows the fence of a lock that was copied.
    program
        .run_line(&format!("run copy --store {} -- true", backend.store))
        .ends_with(0);
    let refusal = async |fence: &str| -> Value {
        let mut problem = Value::Null;
        // The holder is left out if the lock service is slow to name it.
        eventually(CONDITION_TIMEOUT, async || {
            problem = client.lease(fence, json!({})).await.problem(409, "lock-held");
            problem["holder"].is_object()
        })
        .await;
        problem
    };
    assert_json(
        &refusal("original").await,
        &json!({"detail": "*ask for a longer wait*"}),
    );
    let advice = json!({"detail": "*release it by force*", "holder": {"expires_in_ms": null}});
    assert_json(&refusal("copy").await, &advice);

    let servers = format!(
        "--store {} --locks {}",
        backend.store,
        backend.locks.as_ref().unwrap()
    );
    eventually(CONDITION_TIMEOUT, async || {
        let refused = program.run_line(&format!("lease acquire copy --wait 0s {servers}"));
        refused
            .ends_with(75)
            .err
            .contains("run `fencegate lease release copy --force`")
    })
    .await;
    program
        .run_line(&format!("lease release copy --force {servers}"))
        .ends_with(0);
    client.acquire("copy").await;
}
