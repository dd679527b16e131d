//! Releases that have a body, although their options belong in the query.

use std::time::Duration;

use serde_json::json;
use tokio::io::AsyncWriteExt;

use crate::{
    in_process_gateway::{GatewayBackend, sqlite_gateway},
    support::{
        eventually,
        eventually::{CONDITION_TIMEOUT, in_time},
        gateway::{HttpClient, HttpResponse, Program, lease},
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
    let long_text = "x".repeat(100_000);
    let with_log = json!({"log": long_text, "failed": true}).to_string();
    // The query, the body, whether the job is done, and the header `Run-Succeeded`.
    let cases = [
        ("", r#"{"failed": true}"#, false, Some("false")),
        (
            "",
            "\u{feff}{\"failed\": \"True\", \"error\": \"x\"}\r\n",
            false,
            Some("false"),
        ),
        ("", &with_log, false, Some("false")),
        ("", r#"{"exit_code": 3}"#, false, Some("false")),
        ("", r#"{"unused": true}"#, false, None),
        ("", "failed=true", false, Some("false")),
        ("", "exit_code=3\n", false, Some("false")),
        ("", r#"{"exit_code": 0, "failed": false}"#, true, Some("true")),
        ("", r#"{"failed": 1, "sent": 99, "exit_code": null}"#, true, None),
        ("", r#"{"force": true, "ttl": "10s"}"#, true, None),
        ("", "{", true, None),
        ("", "[true]", true, None),
        ("", &long_text, true, None),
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

#[tokio::test]
async fn body_that_cannot_be_read_gets_a_warning() {
    let program = Program::new();
    let serve = [
        "serve",
        "--listen=127.0.0.1:0",
        "--store=sqlite:gateway.db",
        "--max-value=32KiB",
    ];
    let (process, client) = program.serve(program.command(&serve)).await;
    let multipart = "--edge\r\nContent-Disposition: form-data; name=\"failed\"\r\n\r\ntrue\r\n--edge--\r\n";
    let too_long = json!({"failed": true, "log": "hunter2".repeat(5000)}).to_string();
    let cases: [(&str, &[u8], _); 5] = [
        ("readable", br#"{"sent": 99}"#, None),
        ("multipart", multipart.as_bytes(), Some("is multipart")),
        ("long", too_long.as_bytes(), Some("at most 32768 bytes")),
        (
            "unescaped",
            b"{\"failed\": true, \"log\": \"hunter2\n\"}",
            Some("not valid JSON"),
        ),
        ("gzip", b"\x1f\x8b\x08\x00", Some("is compressed")),
    ];
    for (job, body, _) in cases {
        let token = begin_job(&client, job).await.token();
        client.release(job, &token).body(body.to_vec()).await.expect(204);
    }
    eventually(CONDITION_TIMEOUT, async || {
        process.log().contains("is compressed")
    })
    .await;
    let log = process.log();
    for (job, _, cause) in cases {
        let mut warnings = log
            .lines()
            .filter(|line| line.contains("body of a release ignored"));
        let warning = warnings.find(|line| line.contains(&format!(r#""fence":"{job}""#)));
        assert_eq!(warning.is_some(), cause.is_some(), "{job}: {log}");
        assert!(
            warning
                .zip(cause)
                .is_none_or(|(line, cause)| line.contains(cause)),
            "{job}: {log}"
        );
    }
    assert!(!log.contains("hunter2"), "{log}");
}
