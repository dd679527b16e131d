//! The lock service in etcd: its keys, its etcd leases, members that fail, TLS and logins. `tests/core/conformance` and
//! `tests/core/fault_injection` test its locks together with a database.

mod batches;
mod costs;
mod hanging_member;
mod killed_leader;
mod learner;
mod leases;
mod leaving;
mod load_balancer;
mod overload;
mod queue;
mod stopping_member;
mod tls_and_logins;
mod url;

use std::time::Duration;

use etcd_client::{Client, GetOptions, KeyValue};
use fencegate::{
    FenceName,
    internal::{lock::LockRequest, types::token::LockOwner},
};
use testkit::{Etcd, LockHandle, eventually, eventually::CONDITION_TIMEOUT};

const FENCE_NAME: &str = "f";

/// A new client, as another process would have.
async fn connect(endpoint: impl std::fmt::Display) -> LockHandle {
    testkit::open_lock_service(&format!("etcd://{endpoint}")).unwrap()
}

/// A client without fencegate.
async fn plain_client(server: &Etcd) -> Client {
    Client::connect([server.endpoint()], None).await.unwrap()
}

fn fence() -> FenceName {
    FENCE_NAME.parse().unwrap()
}

/// A request of a new owner that tries once.
fn once() -> LockRequest {
    let mut owner = [0; 32];
    getrandom::fill(&mut owner).unwrap();
    let mut request = LockRequest::new(fence(), LockOwner::from(owner), Duration::from_secs(600));
    request.label = "worker-7".into();
    request
}

/// A request of a new owner that waits.
fn waiting() -> LockRequest {
    let mut request = once();
    request.wait = CONDITION_TIMEOUT;
    request
}

/// The keys of the fence, in the order of their creation.
async fn keys(client: &mut Client) -> Vec<KeyValue> {
    let all = GetOptions::new().with_prefix();
    let mut keys = client
        .get(format!("fencegate/locks/{FENCE_NAME}/"), Some(all))
        .await
        .unwrap()
        .take_kvs();
    keys.sort_by_key(KeyValue::create_revision);
    keys
}

/// Waits until the fence has this number of keys.
async fn until_keys(client: &mut Client, number: usize) {
    eventually(CONDITION_TIMEOUT, async || keys(client).await.len() == number).await;
}

/// Number of etcd leases.
async fn lease_count(client: &mut Client) -> usize {
    client.leases().await.unwrap().leases().len()
}
