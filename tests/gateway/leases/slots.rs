//! `limit`: at most so many holders, each with a slot that is an ordinary fence.

use fencegate::{AcquireOptions, Nonce, client::Client};
use fencegate_gateway::http::Config;
use serde_json::json;
use testkit::gateway::ClientsFile;

use crate::in_process_gateway::{GatewayBackend, InProcessGateway, sqlite_gateway};

on_every_store! {
    waiter_gets_the_slot_that_is_free_first
}

async fn waiter_gets_the_slot_that_is_free_first(backend: GatewayBackend) {
    let (client, other) = (backend.client().await, backend.client().await);
    let with_nonce = json!({"limit": 2, "nonce": "5ac7d1f0b3e94c2a8d6f1e0b9c3a7d42"});
    let first = client.lease("export", json!({"limit": 2})).await.expect(201);
    let second = other.lease("export", with_nonce.clone()).await.expect(201);
    let [first_slot, slot] =
        [&first, &second].map(|lease| lease.json()["fence"].as_str().unwrap().to_owned());
    assert_ne!(first_slot, slot);
    let repeated = client.lease("export", with_nonce).await.expect(201);
    assert_eq!(repeated.token(), second.token());
    client
        .lease("export", json!({"limit": 2}))
        .await
        .problem(409, "lock-held");

    let waiter = tokio::spawn(
        client
            .lease("export", json!({"limit": 2, "wait": "30s"}))
            .into_future(),
    );
    other.release(&slot, &second.token()).await.expect(204);
    let third = waiter.await.unwrap().expect(201);
    assert_eq!(third.json()["fence"], slot);
    client.put(&slot, "k", &third.token(), "new").await.expect(201);
    client.put(&slot, "k", &second.token(), "late").await.expect(412);
    assert_eq!(client.text(&slot, "k").await.unwrap(), "new");
    client
        .put(&first_slot, "k", &first.token(), "goes on")
        .await
        .expect(201);
}

#[tokio::test]
async fn limit_is_checked_and_needs_rights_on_the_slots() {
    let clients = ClientsFile::new([("a", json!({"export": ["lease"], "export.slot-1": ["lease"]}))]);
    let gateway = sqlite_gateway(|config| *config = clients.config(None)).await;
    let client = gateway.client().with_credential(clients.key("a"));
    for limit in [json!(0), json!(-1), json!(1001), json!(1.5), json!("3")] {
        let problem = client
            .lease("export", json!({"limit": limit}))
            .await
            .problem(400, "body-malformed");
        assert!(problem["detail"].as_str().unwrap().contains("limit"), "{problem}");
    }
    client
        .lease("export", json!({"limit": 1, "once": 60}))
        .await
        .problem(400, "body-malformed");
    let problem = client
        .lease("export", json!({"limit": 2}))
        .await
        .problem(403, "forbidden");
    assert_eq!(problem["fence"], "export.slot-2");
    client.lease("export", json!({"limit": 1})).await.expect(201);
}

#[tokio::test]
async fn typed_client_renews_and_releases_its_slot() {
    let gateway = sqlite_gateway(|_| ()).await;
    let client = Client::new(&format!("http://127.0.0.1:{}", gateway.port)).unwrap();
    let acquire = || client.acquire_slot("export", 1, AcquireOptions::default());
    let lease = acquire().await.unwrap();
    assert_eq!(lease.fence().as_str(), "export.slot-1");
    assert!(acquire().await.unwrap_err().is_held());
    lease.renew().await.unwrap();
    lease.release().await.unwrap();
    drop(acquire().await.unwrap());
}

#[tokio::test]
async fn slot_from_etcd_costs_the_same_beside_many_holders() {
    let backend = GatewayBackend::etcd().await;
    let (proxy, store) = backend.database_proxy().await;
    let gateway = InProcessGateway::start(&store, backend.locks.as_deref(), Config::default()).await;
    let (client, mut costs) = (gateway.client(), Vec::new());
    for _ in 0..40 {
        let before = proxy.traffic().pieces();
        let options = json!({"limit": 40, "ttl": "10m", "nonce": Nonce::random().expose()});
        client.lease("export", options).await.expect(201);
        costs.push(proxy.traffic().pieces() - before);
    }
    let (few, many) = (
        costs[..5].iter().min().unwrap(),
        costs[35..].iter().min().unwrap(),
    );
    assert!(*many <= 2 * few, "{costs:?}");
}
