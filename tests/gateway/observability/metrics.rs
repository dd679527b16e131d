//! `/metrics`: each gateway counts its own requests, and no client can create time series.

use std::collections::{BTreeMap, BTreeSet};

use testkit::{eventually, eventually::CONDITION_TIMEOUT, gateway::HttpClient};

use crate::in_process_gateway::{GatewayBackend, sqlite_client};

on_every_store! {
    requests_leases_and_writes_are_counted
}

/// Returns the samples, by name and labels.
async fn scrape(client: &HttpClient) -> BTreeMap<String, f64> {
    let response = client.get("/metrics").await.expect(200);
    let content_type = Some("text/plain; version=0.0.4; charset=utf-8");
    assert_eq!(response.header("content-type"), content_type);
    let text = response.text();
    let samples = text
        .lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty());
    let samples = samples.map(|line| line.rsplit_once(' ').unwrap());
    samples
        .map(|(name, value)| (name.replace("fencegate_", ""), value.parse().unwrap()))
        .collect()
}

/// Checks samples that are given as in the answer, without their prefix.
#[track_caller]
fn assert_samples(samples: &BTreeMap<String, f64>, expected: &str) {
    for line in expected.trim().lines() {
        let (name, value) = line.trim().rsplit_once(' ').unwrap();
        assert_eq!(
            samples.get(name),
            Some(&value.parse().unwrap()),
            "{name} in {samples:#?}"
        );
    }
}

async fn requests_leases_and_writes_are_counted(backend: GatewayBackend) {
    let (client, other) = (backend.client().await, backend.client().await);
    let table = r#"
        POST f/lease | {"ttl": "$ttl"}                                  -> 201 | {"token": "<stale>"}
        POST f/lease | {"ttl": "5m", "wait": "30s"}                     -> 201 | {"token": "<f>"}
        POST f/lease                                                    -> 409 lock-held
        PUT f/lease | token: $f                                         -> 200
        PUT f/lease | token: $stale                                     -> 412 lease-lost
        PUT f/records/k | token: $f | {}                                -> 201
        (PUT|PUT) f/records/once | token: $f | idempotency-key: key | v -> 201
        PATCH f/records/k | token: $f | if-match: "1" | {}              -> 412 version-mismatch
        PATCH f/records/k | token: $stale | {}
        POST f/check | token: $stale -> 412 token-stale
    "#;
    let token = &client.exchange([("ttl", backend.ttl)], table).await["f"];

    let samples = scrape(&client).await;
    let expected = r#"
        acquisitions_total{outcome="acquired"} 2
        acquisitions_total{outcome="held"} 1
        acquisitions_total{outcome="failed"} 0
        lease_wait_seconds_count{lock_service="SERVICE"} 2
        renewals_total 1
        lease_losses_total 1
        leases 1
        writes_total{kind="put",outcome="written"} 2
        writes_total{kind="put",outcome="replayed"} 1
        writes_total{kind="patch",outcome="condition"} 1
        writes_total{kind="patch",outcome="refused"} 1
        refusals_total{reason="stale"} 2
        problems_total{type="token-stale"} 2
        problems_total{type="lock-held"} 1
        problems_total{type="internal"} 0
        http_requests_total{route="/v1/fences/{fence}/check",method="POST",status="412"} 1
        http_request_seconds_count{route="/v1/fences/{fence}/records/{*key}",method="PUT"} 3
        draining 0"#;
    assert_samples(&samples, &expected.replace("SERVICE", backend.lock_service()));
    let connections =
        ["busy", "idle"].map(|state| samples[&format!("store_connections{{state=\"{state}\"}}")]);
    assert!(connections[0] + connections[1] >= 1.0, "{samples:#?}");
    if backend.postgres.is_some() {
        assert_samples(&samples, "batch_writes_count 1\nbatch_commit_seconds_count 1");
    }

    // The second release does nothing.
    for _ in 0..2 {
        client.release("f", token).await.expect(204);
    }
    let released = "releases_total{by=\"holder\"} 1\nlease_hold_seconds_count 1\nleases 0";
    assert_samples(&scrape(&client).await, released);
    let none = "acquisitions_total{outcome=\"acquired\"} 0\nrenewals_total 0";
    assert_samples(&scrape(&other).await, none);
}

#[tokio::test]
async fn clients_cannot_create_time_series() {
    let client = sqlite_client().await;
    let names = async |n: usize| -> BTreeSet<String> {
        let fence = format!("fence-{n}");
        let token = client.acquire(&fence).await;
        client.put(&fence, &fence, &token, "v").await.expect(201);
        client.get(&format!("/{fence}")).await.expect(404);
        client
            .request(&format!("METHOD{n}"), "/v1/fences")
            .await
            .expect(405);
        client.release(&fence, &token).await.expect(204);
        scrape(&client).await.into_keys().collect()
    };
    // The first health check adds a series, and the gateway's own may not have ended.
    client.get("/readyz").await;
    names(0).await;
    let before = names(1).await;
    for n in 2..12 {
        assert_eq!(names(n).await, before);
    }
    let is_chosen = |name: &String| name.contains("fence-1") || name.contains("METHOD");
    assert!(!before.iter().any(is_chosen), "{before:#?}");
}

#[tokio::test]
async fn every_documented_metric_exists_and_no_other() {
    let backend = GatewayBackend::postgres().await;
    let jobs = vec!["nightly".parse().unwrap()];
    let gateway = backend.gateway_with(|config| config.monitored_jobs = jobs).await;
    let client = gateway.client();
    client.get("/nowhere").await.expect(404);
    let lines = include_str!("../../../docs/reference/metrics.md").lines();
    let documented = lines.filter_map(|line| line.strip_prefix("| `fencegate_")?.split_once('`'));
    let documented: BTreeSet<_> = documented.map(|(name, _)| name.to_owned()).collect();
    let without_suffix = |sample: String| {
        let name = sample.split('{').next().unwrap();
        let suffixes = ["_bucket", "_sum", "_count"];
        let base = suffixes.iter().find_map(|suffix| name.strip_suffix(suffix));
        base.unwrap_or(name).to_owned()
    };
    let mut found = BTreeSet::new();
    eventually(CONDITION_TIMEOUT, async || {
        found = scrape(&client).await.into_keys().map(without_suffix).collect();
        found.is_superset(&documented)
    })
    .await;
    assert_eq!(found, documented);
}

#[tokio::test]
async fn waiting_requests_and_listeners_are_counted() {
    let client = sqlite_client().await;
    let token = client.acquire("f").await;
    let waiter = client.clone();
    let waiter = tokio::spawn(async move { waiter.acquire("f").await });
    let listener = client.get("/v1/events").open().await;
    let expect = async |number: f64| {
        eventually(CONDITION_TIMEOUT, async || {
            let samples = scrape(&client).await;
            ["lease_requests_waiting", "event_listeners"]
                .iter()
                .all(|name| samples[*name] == number)
        })
        .await;
    };
    expect(1.0).await;
    drop(listener);
    client.release("f", &token).await.expect(204);
    waiter.await.unwrap();
    expect(0.0).await;
}
