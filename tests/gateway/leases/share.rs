//! Advice for workers that share fences, and the typed client's `share`.

use std::time::Duration;

use fencegate::{
    Lease, RecordKey,
    client::{Client, ClientError, WriteOptions},
};
use serde_json::{Value, json};
use testkit::{
    Session, eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
    gateway::{ClientsFile, HttpClient, HttpRequest},
};
use tokio_util::sync::CancellationToken;

use crate::in_process_gateway::{GatewayBackend, sqlite_client};

/// Spares the 15 seconds in which a new member does not count.
const AGE_SLOTS: &str = "update fencegate.current_token set granted_at = granted_at - interval '1 min'
                          where name like '%.slot-%'";

fn advise(client: &HttpClient, slot: &str, body: Value) -> HttpRequest {
    client
        .request("POST", &format!("/v1/fences/{slot}/share"))
        .body(body.to_string())
}

#[tokio::test]
async fn member_gets_its_quota_and_free_candidates_that_it_may_lease() {
    let rights = json!({"billing*": ["lease"], "tenant:*": ["lease"], "other": ["read", "write", "admin"]});
    let clients = ClientsFile::new([("a", rights)]);
    let backend = GatewayBackend::postgres().await;
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    let client = gateway.client().with_credential(clients.key("a"));
    let ask = |body| advise(&client, "billing.slot-1", body);
    let advice = ask(json!({"total": 5})).await.expect(200).json();
    assert_eq!(advice, json!({"quota": null, "free": []}));

    for _ in 0..2 {
        client
            .lease("billing", json!({"limit": 1000, "ttl": "10m"}))
            .await
            .expect(201);
    }
    client.acquire("tenant:1").await;
    let mut session = Session::open(&backend.store).await;
    session.must(AGE_SLOTS).await;
    let advice = ask(json!({"total": 5, "held": 1, "candidates": ["tenant:1", "tenant:2"]}));
    assert_eq!(
        advice.await.expect(200).json(),
        json!({"quota": 3, "free": ["tenant:2"]})
    );
    // More than any other JSON body may have.
    let many: Vec<_> = (2..5000).map(|number| format!("tenant:{number}")).collect();
    let advice = ask(json!({"total": 5000, "held": 2490, "candidates": many}));
    assert_eq!(
        advice.await.expect(200).json()["free"].as_array().unwrap().len(),
        10
    );

    // A forbidden name is not looked up, and takes no room from a usable one.
    session.must("select fencegate.acquire('other', '1 h')").await;
    for (held, free) in [
        (0, json!(["tenant:2", "other", "tenant:a/b"])),
        (2, json!(["tenant:2"])),
    ] {
        let candidates = ["other", "tenant:a/b", "tenant:1", "tenant:2"];
        let advice = ask(json!({"total": 5, "held": held, "candidates": candidates}));
        assert_eq!(advice.await.expect(200).json()["free"], free);
    }
    let sitting_out = advise(&client, "billing.slot-2", json!({"total": 5, "sits_out": true}));
    assert_eq!(sitting_out.await.expect(200).json()["quota"], 2);
    assert_eq!(ask(json!({"total": 5})).await.expect(200).json()["quota"], 5);

    let long_text = ask(json!({"total": "ä".repeat(100_000)}));
    let problem = long_text.await.problem(400, "body-malformed");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.len() < 2000 && detail.contains("expected u32"), "{detail}");
    for body in [
        json!({}),
        json!({"total": -1}),
        json!({"total": 1, "wanted": 1}),
        json!({"total": 1, "candidates": vec!["tenant:1"; 100_001]}),
    ] {
        ask(body).await.problem(400, "body-malformed");
    }
    for slot in [
        "billing",
        "billing.slot-0",
        "billing.slot-01",
        "billing.slot-1001",
    ] {
        advise(&client, slot, json!({"total": 1}))
            .await
            .problem(400, "name-malformed");
    }
}

#[tokio::test]
async fn gateway_on_sqlite_says_that_it_needs_postgres() {
    let client = sqlite_client().await;
    let problem = advise(&client, "billing.slot-1", json!({"total": 1}))
        .await
        .problem(403, "not-allowed");
    assert!(
        problem["detail"].as_str().unwrap().contains("Postgres"),
        "{problem}"
    );
}

/// Stores the worker's name when the work begins, and when it has been told to stop.
async fn sign(lease: &Lease<Client>, worker: &str) -> Result<(), ClientError> {
    let put = |key: RecordKey| async move {
        lease
            .put(
                &key,
                worker.as_bytes().to_vec(),
                "text/plain",
                WriteOptions::default(),
            )
            .await
    };
    put("owner".parse().unwrap()).await?;
    lease.lost().await;
    put("former".parse().unwrap()).await.map(drop)
}

#[tokio::test]
async fn typed_clients_share_fences_from_etcd() {
    const TENANTS: [&str; 4] = ["tenant:1", "tenant:2", "tenant:3", "tenant:4"];
    let backend = GatewayBackend::etcd().await;
    let gateway = backend.gateway().await;
    let start = |worker: &str| {
        let worker = worker.to_owned();
        let client = Client::new(&format!("http://127.0.0.1:{}", gateway.port)).unwrap();
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let names = async || Ok(TENANTS.map(String::from));
        let work = async move |lease: &Lease<Client>| sign(lease, &worker).await;
        let ttl = Duration::from_secs(300);
        (
            stop,
            tokio::spawn(async move { client.share("billing", names, ttl, work, stopped).await }),
        )
    };
    let reader = gateway.client();
    let count = async |key: &str, worker: &str| {
        let mut count = 0;
        for tenant in TENANTS {
            count += usize::from(reader.text(tenant, key).await.as_deref() == Some(worker));
        }
        count
    };
    let (stop, first) = start("a");
    eventually(CONDITION_TIMEOUT, async || count("owner", "a").await == 4).await;
    let _second = start("b");
    let mut session = Session::open(&backend.store).await;
    session
        .until("select count(*) = 2 from fencegate.fences where name like '%.slot-%' and held")
        .await;
    session.must(AGE_SLOTS).await;
    eventually(CONDITION_TIMEOUT, async || count("owner", "b").await == 2).await;
    assert_eq!(count("former", "a").await, 2);
    stop.cancel();
    in_time(first).await.unwrap().unwrap();
    assert_eq!(count("former", "a").await, 4);
    eventually(CONDITION_TIMEOUT, async || count("owner", "b").await == 4).await;
}
