//! The history of a fence, and the list of troubled fences.

use std::time::Duration;

use fencegate::{Outcome, RunOptions, SkipReason, client::Client, internal::lease::LeaseProvider};
use futures::TryStreamExt;
use serde_json::{Value, json};
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpClient, assert_json},
};

use crate::in_process_gateway::{GatewayBackend, sqlite_gateway};

on_every_store! {
    history_tells_how_each_lease_ended
    skipped_job_is_told_why
    run_that_is_exactly_once_needs_one_complete
    transaction_stores_the_success_of_its_run
}

/// Acquires a fence, and releases it with this query.
async fn run(client: &HttpClient, fence: &str, label: &str, query: &str) {
    let token = client.lease(fence, json!({"label": label})).await.token();
    let release = client.request("DELETE", &format!("/v1/fences/{fence}/lease?{query}"));
    release.token(&token).await.expect(204);
}

async fn troubles(client: &HttpClient, query: &str) -> Value {
    let answer = client.get(&format!("/v1/troubles?{query}")).await;
    answer.expect(200).json()["troubles"].clone()
}

async fn transaction_stores_the_success_of_its_run(backend: GatewayBackend) {
    let client = backend.gateway().await.client();
    let day = json!({"once_for": "2026-12-26"});
    let transact = async |fence: &str, token: &str, operations: Value| {
        let body = json!({"tokens": {fence: token}, "operations": operations});
        client
            .request("POST", "/v1/transactions")
            .body(body.to_string())
            .await
    };
    let skip_reason = async || client.lease("a", day.clone()).await.expect(409).json()["skip_reason"].clone();
    let complete = json!({"op": "complete", "fence": "a"});
    let put = json!({"fence": "a", "key": "bill", "value": 1});
    let unmet = json!({"fence": "a", "key": "other", "value": 1, "if_match": "*"});

    let stale = client.lease("a", day.clone()).await.token();
    let release = client.request("DELETE", "/v1/fences/a/lease?failed=true");
    release.token(&stale).await.expect(204);
    let token = client.lease("a", day.clone()).await.token();
    transact("a", &stale, json!([complete]))
        .await
        .problem(412, "token-stale");
    transact("a", &token, json!([complete, unmet]))
        .await
        .problem(412, "version-mismatch");
    assert_eq!(skip_reason().await, "running");

    let results = transact("a", &token, json!([complete, put]))
        .await
        .expect(200)
        .json();
    assert_json(&results["results"], &json!([{"key": ""}, {"key": "bill"}]));
    assert_eq!(skip_reason().await, "done");
    transact("a", &token, json!([complete]))
        .await
        .problem(409, "already-completed");

    let token = client.acquire("b").await;
    let operations = json!([{"fence": "b", "key": "bill", "value": 1}, {"op": "complete", "fence": "b"}]);
    transact("b", &token, operations)
        .await
        .problem(400, "body-malformed");
    client.get("/v1/fences/b/records/bill").await.expect(404);
}

async fn run_that_is_exactly_once_needs_one_complete(backend: GatewayBackend) {
    let client = backend.gateway().await.client();
    let day = json!({"once_for": "2026-12-26", "exactly_once": true});
    let end = async |token: &str| {
        let release = client.request("DELETE", "/v1/fences/a/lease?exit_code=0");
        let response = release.token(token).await.expect(204);
        ["run-succeeded", "run-reason"].map(|name| response.header(name).unwrap().to_owned())
    };
    let token = client.lease("a", day.clone()).await.token();
    client.release("a", &token).await.expect(204);
    let token = client.lease("a", day.clone()).await.token();
    assert_eq!(end(&token).await, ["false", "not-completed"]);

    let token = client.lease("a", day).await.token();
    let bill = |key: &str| {
        let operations = json!([{"fence": "a", "key": key, "value": 1}, {"op": "complete", "fence": "a"}]);
        client
            .transact(json!({"a": token}), operations)
            .header("idempotency-key", key)
    };
    let first = bill("first").await.expect(200).json();
    assert_eq!(bill("first").await.expect(200).json(), first);
    bill("second").await.problem(409, "already-completed");
    assert_eq!(client.text("a", "second").await, None);
    assert_eq!(end(&token).await, ["true", "completed"]);
}

async fn skipped_job_is_told_why(backend: GatewayBackend) {
    let client = backend.gateway().await.client();
    let reason = async |fence: &str, body: &Value| {
        let problem = client.lease(fence, body.clone()).await.expect(409).json();
        json!([problem["skip_reason"], problem["retryable"]])
    };
    let release = async |fence: &str, token: &str, query: &str| {
        let release = client.request("DELETE", &format!("/v1/fences/{fence}/lease?{query}"));
        release.token(token).await.expect(204);
    };
    let day = json!({"once_for": "2026-12-26"});
    for query in ["failed=true", "exit_code=3", "unused=true", "exit_code=0"] {
        let token = client.lease("a", day.clone()).await.token();
        assert_eq!(reason("a", &day).await, json!(["running", true]));
        release("a", &token, query).await;
    }
    let seconds = json!({"once_for": 1_798_243_200, "wait": "5m"});
    assert_eq!(reason("a", &seconds).await, json!(["done", false]));

    let earlier = json!({"once_for": "2026-12-25"});
    assert_eq!(reason("a", &earlier).await, json!(["superseded", false]));
    // With a nonce and without `User-Agent`, as from libcurl.
    let with_nonce = json!({"once_for": "2026-12-25", "nonce": "7".repeat(32)});
    assert_eq!(reason("a", &with_nonce).await, json!(["superseded", false]));
    for (query, has_succeeded) in [("failed=true", "false"), ("exit_code=0", "true")] {
        let backfill = json!({"once_for": "2026-12-25", "backfill": true});
        let token = client.lease("a", backfill).await.token();
        for _repetition in 0..2 {
            let release = client.request("DELETE", &format!("/v1/fences/a/lease?{query}"));
            let response = release.token(&token).await.expect(204);
            assert_eq!(response.header("run-succeeded"), Some(has_succeeded));
        }
    }
    let history = client.get("/v1/fences/a/history?limit=1").await.json();
    assert_json(
        &history["history"],
        &json!([{"scheduled_for": "2026-12-25T00:00:00Z"}]),
    );

    let period = json!({"once": "1h"});
    for (fence, query, expected) in [("b", "failed=true", "failed"), ("c", "", "done")] {
        release(fence, &client.lease(fence, period.clone()).await.token(), query).await;
        assert_eq!(reason(fence, &period).await, json!([expected, true]));
    }
    for (body, cause) in [
        (json!({"once_for": "2026-12-26 03:00"}), "no time zone"),
        (json!({"exactly_once": true}), "exactly_once needs once_for"),
        (json!({"backfill": true}), "backfill needs once_for"),
        (
            json!({"once_for": "2026-12-26", "once": "1h"}),
            "exclude each other",
        ),
    ] {
        let problem = client.lease("d", body).await.expect(400).json();
        assert!(problem["detail"].as_str().unwrap().contains(cause), "{problem}");
    }
}

async fn history_tells_how_each_lease_ended(backend: GatewayBackend) {
    let gateway = backend.gateway_with(|config| config.allow_force_release = true);
    let client = gateway.await.client();
    let page = async |query: &str| {
        let answer = client.get(&format!("/v1/fences/a/history?{query}")).await;
        answer.expect(200).json()
    };
    let empty = json!({"history": [], "since_success_ms": null, "next": null});
    assert_eq!(page("").await, empty);

    run(&client, "a", "crashed", "exit_code=3").await;
    run(&client, "a", "raised", "failed=true").await;
    run(&client, "a", "not begun", "unused=true&failed=true").await;
    assert_eq!(page("").await["since_success_ms"], Value::Null);
    run(&client, "a", "good", "exit_code=0").await;
    client.lease("a", json!({"label": "stuck"})).await.expect(201);
    client.force_release("a").await.expect(204);
    let paused = json!({"label": "paused", "ttl": backend.ttl});
    client.lease("a", paused).await.expect(201);
    let next = json!({"label": "next", "wait": "30s"});
    client.lease("a", next).await.expect(201);

    let first = page("limit=3").await;
    let newest = json!([
        {"label": "next", "outcome": "held", "ended_at": null, "lock_service": backend.lock_service()},
        {"label": "paused", "outcome": "expired", "job": false},
        {"label": "stuck", "outcome": "forced", "taken_over_at": null},
    ]);
    assert_json(&first["history"], &newest);
    assert!(first["history"][1]["taken_over_at"].is_string(), "{first}");
    assert!(first["since_success_ms"].is_u64(), "{first}");
    let oldest = json!([
        {"label": "good", "outcome": "released", "job": true},
        {"label": "raised", "outcome": "failed", "exit_code": null, "job": false},
        {"label": "crashed", "outcome": "failed", "exit_code": 3},
    ]);
    let second = page(&format!("limit=3&after={}", first["next"].as_str().unwrap())).await;
    assert_json(&second, &json!({"history": oldest, "next": null}));
    let expired = json!([{"fence": "a", "trouble": "expired"}]);
    assert_json(&troubles(&client, "").await, &expired);
}

#[tokio::test]
async fn history_and_troubles_need_the_right_to_read() {
    let clients = ClientsFile::new([
        ("worker", json!({"*": ["lease", "write"]})),
        ("reader", json!({"a": ["read"], "b*": ["read"], "bb": ["read"]})),
    ]);
    let gateway = sqlite_gateway(|config| *config = clients.config(None)).await;
    let [worker, reader] =
        ["worker", "reader"].map(|name| gateway.client().with_credential(clients.key(name)));
    for fence in ["a", "ab", "c"] {
        run(&worker, fence, "", "exit_code=1").await;
    }
    let token = worker.acquire("bb").await;
    worker.release("bb", &token).await.expect(204);
    worker.put("bb", "k", &token, "late").await.expect(412);
    eventually(CONDITION_TIMEOUT, async || {
        troubles(&reader, "prefix=b").await != json!([])
    })
    .await;

    let readable = json!([{"fence": "bb", "trouble": "refused"}, {"fence": "a", "trouble": "failed"}]);
    assert_json(&troubles(&reader, "").await, &readable);
    assert_json(&troubles(&reader, "limit=1").await, &json!([{"fence": "bb"}]));
    assert_eq!(troubles(&worker, "").await, json!([]));
    reader.get("/v1/fences/a/history").await.expect(200);
    reader
        .get("/v1/fences/ab/history")
        .await
        .problem(403, "forbidden");
    let anonymous = gateway.client().get("/v1/fences/a/history").await;
    anonymous.problem(401, "unauthenticated");
}

#[tokio::test]
async fn typed_client_reports_outcomes_and_reads_them() {
    let gateway = sqlite_gateway(|_| ()).await;
    let client = Client::new(&format!("http://127.0.0.1:{}", gateway.port)).unwrap();
    let fence = "nightly".parse().unwrap();
    let run = async |outcome| {
        let lease = client.acquire("nightly", Duration::from_secs(300)).await.unwrap();
        lease.finish(outcome).await.unwrap();
    };
    run(Outcome::of_exit_code(7)).await;
    run(Outcome::Failed { exit_code: None }).await;
    assert_eq!(client.last_success(&fence).await.unwrap(), None);
    run(Outcome::Succeeded).await;
    assert!(client.last_success(&fence).await.unwrap().is_some());
    let history: Vec<_> = client.history(&fence).try_collect().await.unwrap();
    let outcomes: Vec<_> = history.iter().map(|entry| entry.outcome.as_str()).collect();
    assert_eq!(outcomes, ["released", "failed", "failed"]);
    assert_eq!((history[1].exit_code, history[2].exit_code), (None, Some(7)));
    assert!(history[0].label.contains(&std::process::id().to_string()));
}

#[tokio::test]
async fn typed_client_repeats_a_scheduled_run_until_it_has_succeeded() {
    let gateway = sqlite_gateway(|_| ()).await;
    let client = Client::new(&format!("http://127.0.0.1:{}", gateway.port)).unwrap();
    let begin = async |day: &str| {
        let run = client.acquire_once_for("nightly", day, RunOptions::new());
        run.await.unwrap().map_err(|skip| skip.reason())
    };
    let without_outcome = begin("2026-12-26").await.unwrap();
    assert_eq!(begin("2026-12-26").await.err(), Some(SkipReason::Running));
    without_outcome.release().await.unwrap();
    let repeated = begin("2026-12-26").await.unwrap();
    repeated.finish(Outcome::Succeeded).await.unwrap();
    assert_eq!(begin("2026-12-26").await.err(), Some(SkipReason::Done));
    assert_eq!(begin("2026-12-25").await.err(), Some(SkipReason::Superseded));
    let backfill = client.acquire_once_for("nightly", "2026-12-25", RunOptions::new().backfill(true));
    let backfill = backfill.await.unwrap().unwrap();
    client
        .finish_lease(backfill.fence(), backfill.token(), Outcome::FAILED)
        .await
        .unwrap();
    assert!(backfill.finish(Outcome::Succeeded).await.unwrap_err().is_lost());
    let declared = client.acquire_once_for("nightly", "2026-12-27", RunOptions::new().exactly_once(true));
    let finished = declared.await.unwrap().unwrap().finish(Outcome::Succeeded).await;
    assert!(
        matches!(finished, Err(fencegate::client::ClientError::RunFailed(_))),
        "{finished:?}"
    );
    assert!(begin("2026-12-27").await.is_ok());
}
