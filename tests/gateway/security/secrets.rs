//! Secrets: none is logged, even at the most verbose level, and none is in events, rejections and metrics.

use fencegate_gateway::http::auth::ApiKey;
use rustix::process::Signal;
use serde_json::{Value, json};
use testkit::{
    Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, Program, assert_json, number},
};

use super::jwt::{JWT_SECRET, accept_hs256, in_an_hour, sign};
use crate::{in_process_gateway::GatewayBackend, leases::tokens::fenced_requests};

const SERVE_ARGUMENTS: [&str; 3] = ["serve", "--listen=127.0.0.1:0", "--migrate"];

#[track_caller]
fn assert_absent<'a>(secrets: impl IntoIterator<Item = &'a str>, texts: &[String]) {
    for secret in secrets {
        let mut lines = texts.iter().flat_map(|text| text.lines());
        assert_eq!(lines.find(|line| line.contains(secret)), None, "{secret}");
    }
}

#[tokio::test]
async fn tokens_values_and_urls_are_never_shown() {
    for backend in [GatewayBackend::sqlite().await, GatewayBackend::etcd().await] {
        let program = Program::new();
        let store = backend.store.replace("postgres@", "postgres:hunter2@");
        let mut command = program.command(&SERVE_ARGUMENTS);
        command.args(["--store", &store]).env("FENCEGATE_LOG", "trace");
        command.args(backend.locks.iter().flat_map(|locks| ["--locks", locks]));
        let (mut process, client) = program.serve(command).await;
        let events = tokio::spawn(client.get("/v1/events").open().await.text());

        let nonce = "5ac7d1f0b3e94c2a8d6f1e0b9c3a7d42";
        let options = json!({"nonce": nonce, "label": "label-7"});
        let mut tokens = vec![format!("0-{nonce}")];
        for _ in 0..2 {
            tokens.push(client.lease("nonce", options.clone()).await.expect(201).token());
        }
        let stale = client.acquire_for("a", backend.ttl).await;
        let current = client.acquire("a").await;
        let forged = format!("{}-0123456789abcdef0123456789abcdef", number(&current));
        for token in [&stale, &current, &forged, &format!("{forged}x")] {
            for request in fenced_requests(&client, "a", token) {
                request.await;
            }
            client.put("a", "k", token, "body-in-confidence").await;
            client.renew("a", token).await;
            client.release("a", token).await;
        }
        for options in [json!({"nonce": format!("{nonce}z")}), json!({"colour": nonce})] {
            client.lease("b", options).await.expect(400);
        }
        client.get(&format!("/v1/fences?{nonce}")).await.expect(400);
        let mut texts = vec![client.get("/metrics").await.text()];
        eventually(CONDITION_TIMEOUT, async || {
            texts.push(client.get("/v1/rejections").await.text());
            texts.last().unwrap().contains("\"reason\":\"stale\"")
        })
        .await;
        process.terminate().await;
        let events = events.await.unwrap().unwrap();
        assert!(
            events.contains("event: refused") && events.contains("event: draining"),
            "{events}"
        );
        let log = process.log();
        texts.extend([events, log.clone()]);
        tokens.extend([stale.clone(), current.clone(), forged]);
        let secrets = tokens.iter().map(|token| token.split_once('-').unwrap().1);
        assert_absent(secrets.chain(["in-confidence", "hunter2", "postgres://"]), &texts);

        assert!(
            log.contains("\"DEBUG\"") && log.matches(r#""message":"request""#).count() > 15,
            "{log}"
        );
        let line: Value =
            serde_json::from_str(log.lines().find(|line| line.contains("token-stale")).unwrap()).unwrap();
        let [presented, current] = [&stale, &current].map(|token| number(token).parse::<i64>().unwrap());
        let expected = json!({"fence": "a", "presented": presented, "current": current, "duration_ms": "0..600000",
                              "route": "/v1/fences/{fence}/records/{*key}", "request_id": "*"});
        assert_json(&line, &expected);
    }
}

#[tokio::test]
async fn credentials_are_never_shown() {
    let program = Program::new();
    let clients = ClientsFile::new([("root", json!({"*": ["read"]}))]);
    let jwt_key = accept_hs256(clients.folder.path()).keys.remove(0);
    let mut command = program.command(&SERVE_ARGUMENTS);
    command
        .arg("--clients")
        .arg(clients.path())
        .arg("--jwt-algorithm=HS256")
        .arg("--jwt-keys")
        .arg(jwt_key);
    command.env("FENCEGATE_LOG", "trace");
    let (mut process, client) = program.serve(command).await;

    let (key, rights) = (clients.key("root"), json!({"*": ["read"]}));
    let jwt =
        sign(&json!({"sub": "worker", "exp": in_an_hour(), "fencegate": rights, "note": "in-confidence"}));
    let expired = sign(&json!({"sub": "worker", "exp": 1, "fencegate": rights}));
    let credentials = [
        (key.to_owned(), 200),
        (jwt.clone(), 200),
        (expired, 401),
        (format!("{}0000", &key[..key.len() - 4]), 401),
        (format!("{}0000", &jwt[..jwt.len() - 4]), 401),
        (format!("{}.hunter2-hunter2.hunter2", &jwt[..10]), 401),
        ("hunter2-hunter2-hunter2".into(), 401),
    ];
    let mut texts = Vec::new();
    for (credential, status) in &credentials {
        let client = client.with_credential(credential);
        texts.push(format!("{:?}", client.get("/v1/fences").await.expect(*status)));
        for path in ["/v1/fences/f/records", "/nowhere", "/livez"] {
            texts.push(format!("{:?}", client.get(path).await));
        }
    }
    // The key itself in the file, by mistake.
    std::fs::write(
        clients.path(),
        format!("[clients.x]\nkeys = \"{key}\"\nrights = {{}}\n"),
    )
    .unwrap();
    process.signal(Signal::HUP);
    eventually(CONDITION_TIMEOUT, async || {
        process.log().contains("clients not reloaded")
    })
    .await;
    process.terminate().await;
    let log = process.log();
    for expected in [r#""client":"root""#, r#""client":"worker""#, "ExpiredSignature"] {
        assert!(log.contains(expected), "{expected}");
    }
    texts.push(log);
    let ends = credentials
        .iter()
        .map(|(credential, _)| &credential[credential.len() - 20..]);
    assert_absent(ends.chain([JWT_SECRET, "hunter2", "in-confidence"]), &texts);
}

#[tokio::test]
async fn invalid_url_of_a_trace_collector_is_not_logged() {
    let program = Program::new();
    let mut command = program.command(&SERVE_ARGUMENTS);
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://me:my hunter2@127.0.0.1:1");
    let log = program.serve(command).await.0.log();
    assert!(log.contains("traces are not exported"), "{log}");
    assert_absent(["hunter2"], &[log]);
}

#[tokio::test]
async fn keys_and_filters_of_rows_are_never_logged() {
    let backend = GatewayBackend::postgres().await;
    // With this trigger, the gateway reads the row again, in a statement that can have no parameters.
    let create = "
        create table login (secret text primary key, visits int);
        create function pass() returns trigger language plpgsql as 'begin return null; end';
        create trigger pass after insert or update on login execute function pass()";
    Session::open(&backend.store).await.must(create).await;
    let program = Program::new();
    let mut command = program.command(&SERVE_ARGUMENTS);
    command.args(["--store", &backend.store, "--table=login:fence=a"]);
    command.env("FENCEGATE_LOG", "trace");
    let (mut process, client) = program.serve(command).await;
    let requests = r#"
        POST a/tables/login | token: $t | idempotency-key: k | {"secret": "hunter2"} -> 201
        (GET|PUT|PATCH) a/tables/login/hunter2 | token: $t | {"visits": 1} -> 200
        GET a/tables/login?secret=eq.hunter2 -> 200
        POST a/tables/login | token: $t | [{"secret": "hunter2"}] -> 409
        PATCH a/tables/login/hunter2 | token: $t | {"visits": "hunter2"} -> 422
        PUT a/records/hunter2 | token: $t | {} -> 201
        DELETE a/lease | token: $t -> 204
        DELETE a/tables/login/hunter2 | token: $t -> 412
    "#;
    let token = client.acquire("a").await;
    client.exchange([("t", &token)], requests).await;
    process.terminate().await;
    assert_absent(["hunter2"], &[process.log()]);
}

#[tokio::test]
async fn sampled_log_has_the_id_of_each_key_in_use() {
    let program = Program::new();
    let clients = ClientsFile::new([]);
    let keys = [(); 3].map(|()| ApiKey::generate().unwrap());
    let hashes = keys.each_ref().map(|key| key.hashed().to_string());
    clients.append(&format!("[clients.worker]\nkeys = {hashes:?}\nrights = {{}}\n"));
    let mut command = program.command(&SERVE_ARGUMENTS);
    command.args(["--log-lines=1", "--clients"]).arg(clients.path());
    let (mut process, client) = program.serve(command).await;
    let [new, old, _unused] = &keys;
    for key in [new, new, new, old, new] {
        let client = client.with_credential(key.expose());
        client.get("/v1/fences").await.expect(200);
    }
    process.terminate().await;

    let log = process.log();
    let ids = hashes.each_ref().map(|hash| hash.split_once(':').unwrap().0);
    let is_logged = ids.map(|id| log.contains(&format!(r#""client":"worker","key_id":"{id}""#)));
    assert_eq!(is_logged, [true, true, false], "{log}");
    let secrets = keys.iter().map(|key| key.expose().rsplit_once('_').unwrap().1);
    assert_absent(secrets, &[log]);
}
