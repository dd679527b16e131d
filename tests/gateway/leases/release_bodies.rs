//! Releases that have a body, although their options belong in the query.

use serde_json::json;
use testkit::gateway::{HttpClient, HttpResponse, lease};

use crate::in_process_gateway::{GatewayBackend, SHORT_TIMEOUT, sqlite_client};

on_every_store! {
    job_is_done_only_if_its_release_says_so
    release_without_an_outcome_is_rejected
}

async fn begin_job(client: &HttpClient, job: &str) -> HttpResponse {
    client
        .lease(job, json!({"once_for": "2026-12-26", "ttl": "5m"}))
        .await
}

async fn is_done(client: &HttpClient, job: &str) -> bool {
    let response = begin_job(client, job).await;
    response.status != 201 && {
        assert_eq!(response.json()["skip_reason"], "done");
        true
    }
}

async fn job_is_done_only_if_its_release_says_so(backend: GatewayBackend) {
    let client = backend.client().await;
    // The query, the body, whether the job is done, and the header `Run-Succeeded`.
    let cases = [
        ("", r#"{"failed": true}"#, false, Some("false")),
        ("", "\u{feff}{\"failed\": true}\r\n", false, Some("false")),
        ("", r#"{"exit_code": 3}"#, false, Some("false")),
        ("", r#"{"unused": true}"#, false, None),
        ("", r#"{"exit_code": 0, "failed": false}"#, true, Some("true")),
        ("", r#"{"failed": false}"#, true, Some("true")),
        ("failed=false", "", true, Some("true")),
        ("failed=false&exit_code=3", "", false, Some("false")),
        ("failed=false&unused=true", "", false, None),
        ("failed=false", r#"{"exit_code": 3}"#, false, Some("false")),
        ("failed=false", r#"{"failed": true}"#, false, Some("false")),
        ("failed=true", r#"{"failed": false}"#, false, Some("false")),
        ("failed=true", "the log of the job", false, Some("false")),
        ("exit_code=0", r#"{"failed": true}"#, true, Some("true")),
        ("exit_code=0", r#"{"sent": 99}"#, true, Some("true")),
    ];
    for (number, (query, body, expected, has_succeeded)) in cases.into_iter().enumerate() {
        let job = format!("job-{number}");
        let token = begin_job(&client, &job).await.token();
        let release = client.request("DELETE", &format!("{}?{query}", lease(&job)));
        let response = release.token(&token).body(body.to_owned()).await.expect(204);
        assert_eq!(
            response.header("run-succeeded"),
            has_succeeded,
            "{query} {body:.80}"
        );
        assert_eq!(is_done(&client, &job).await, expected, "{query} {body:.80}");
    }
}

/// Checks that a rejected release has changed nothing, so that the job can still report its failure.
async fn assert_still_running(client: &HttpClient, token: &str) {
    let table = r#"
        POST job/check | token: $token               -> 200
        DELETE job/lease?failed=true | token: $token -> 204 | run-succeeded: false
    "#;
    client.exchange([("token", token)], table).await;
    assert!(!is_done(client, "job").await);
}

async fn release_without_an_outcome_is_rejected(backend: GatewayBackend) {
    let client = backend.client().await;
    let token = begin_job(&client, "job").await.token();
    for body in ["", "{}", "null", r#"{"failed": null, "exit_code": null}"#] {
        let release = client.request("DELETE", &lease("job")).token(&token);
        let problem = release.body(body.to_owned()).await.expect(400).json();
        assert_eq!(problem["type"], "urn:fencegate:problem:outcome-required");
        assert!(problem["detail"].as_str().unwrap().contains("?exit_code=0"));
    }
    assert_still_running(&client, &token).await;

    let token = begin_job(&client, "completed").await.token();
    let complete = json!([{"op": "complete", "fence": "completed"}]);
    client
        .transact(json!({"completed": token}), complete)
        .await
        .expect(200);
    client.release("completed", &token).await.expect(204);
    assert!(is_done(&client, "completed").await);
}

#[tokio::test]
async fn release_that_cannot_be_read_records_nothing() {
    let client = sqlite_client().await;
    let token = begin_job(&client, "job").await.token();
    let table = r#"
        DELETE job/lease | token: $token | (failed=true|failed=1|[true]|--edge)
        -> 400 body-malformed | {"detail": "a JSON object is required*not released*?failed=true*"}
        DELETE job/lease | token: $token | {'failed': true}
        -> 400 body-malformed | {"detail": "key must be a string*"}
        DELETE job/lease | token: $token | {"failed": (1|"true")}
        -> 400 body-malformed | {"detail": "*expected a boolean*"}
        DELETE job/lease | token: $token | {"faild": true}
        -> 400 body-malformed | {"detail": "unknown field `faild`*"}
        DELETE job/lease | token: $token | {"failed": true, "failed": false} -> 400 body-malformed
        DELETE job/lease | token: $token | content-encoding: gzip | x -> 415 media-type-unsupported
        DELETE job/lease | token: $token | {"failed": true, "log": "$x20000"} -> 413 body-too-large
        DELETE job/lease?failed=1 | token: $token -> 400 query-malformed
    "#;
    client.exchange([("token", &token)], table).await;
    assert_still_running(&client, &token).await;
}

#[tokio::test]
async fn release_whose_body_is_late_records_nothing() {
    let backend = GatewayBackend::sqlite().await;
    let client = backend.client().await;
    let impatient = backend
        .gateway_with(|config| config.body_timeout = SHORT_TIMEOUT)
        .await;
    let token = begin_job(&client, "job").await.token();
    let request = format!(
        "DELETE {} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nFencing-Token: {token}\r\n\
         Content-Length: 15\r\n\r\n{{\"failed\"",
        lease("job")
    );
    impatient.client().raw(request).await.problem(408, "body-timeout");
    assert_still_running(&client, &token).await;
}
