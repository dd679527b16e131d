//! Releases that have a body, although their options belong in the query.

use std::time::Duration;

use serde_json::json;
use tokio::io::AsyncWriteExt;

use crate::{
    in_process_gateway::{GatewayBackend, sqlite_gateway},
    support::{
        eventually::in_time,
        gateway::{HttpClient, HttpResponse, lease},
    },
};

on_every_store! {
    job_is_done_unless_its_release_says_otherwise
}

async fn begin_job(client: &HttpClient, job: &str) -> HttpResponse {
    client.lease(job, json!({"once_for": "2026-12-26"})).await
}

async fn is_done(client: &HttpClient, job: &str) -> bool {
    let response = begin_job(client, job).await;
    response.status != 201 && {
        assert_eq!(response.json()["skip_reason"], "done");
        true
    }
}

async fn job_is_done_unless_its_release_says_otherwise(backend: GatewayBackend) {
    let client = backend.client().await;
    let too_long = "x".repeat(100_000);
    // The query, the body, whether the job is done, and the header `Run-Succeeded`.
    let cases = [
        ("", r#"{"failed": true}"#, false, Some("false")),
        (
            "",
            "\u{feff}{\"failed\": \"True\", \"error\": \"x\"}\r\n",
            false,
            Some("false"),
        ),
        ("", r#"{"exit_code": 3}"#, false, Some("false")),
        ("", r#"{"unused": true}"#, false, None),
        ("", "failed=true", false, Some("false")),
        ("", "exit_code=3\n", false, Some("false")),
        ("", r#"{"exit_code": 0, "failed": false}"#, true, Some("true")),
        ("", r#"{"failed": 1, "sent": 99, "exit_code": null}"#, true, None),
        ("", r#"{"force": true, "ttl": "10s"}"#, true, None),
        ("", "{", true, None),
        ("", "[true]", true, None),
        ("", &too_long, true, None),
        ("failed=true", r#"{"failed": false}"#, false, Some("false")),
        ("exit_code=0", r#"{"failed": true}"#, true, Some("true")),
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

#[tokio::test]
async fn release_does_not_wait_for_a_body_that_never_comes() {
    let gateway = sqlite_gateway(|config| config.body_timeout = Duration::from_secs(3600)).await;
    let client = gateway.client();
    let token = begin_job(&client, "job").await.token();
    let head = format!(
        "DELETE {} HTTP/1.1\r\nHost: localhost\r\nConnection: close",
        lease("job")
    );
    let request = format!("{head}\r\nFencing-Token: {token}\r\nContent-Length: 10\r\n\r\n");
    let mut connection = client.connect().await;
    connection.write_all(request.as_bytes()).await.unwrap();
    in_time(HttpResponse::read(connection)).await.expect(204);
    assert!(is_done(&client, "job").await);
}
