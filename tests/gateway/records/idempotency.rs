//! `Idempotency-Key`: a write that is repeated, because its answer was lost, happens once.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use serde_json::json;
use sqlx::PgPool;
use testkit::{
    Proxy, Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpClient, HttpRequest, HttpResponse, number},
};

use crate::in_process_gateway::{GatewayBackend, InProcessGateway, SHORT_TIMEOUT, sqlite_client};

on_every_database! {
    write_with_a_key_happens_once
    expired_key_is_unused
}

async fn write_with_a_key_happens_once(backend: GatewayBackend) {
    let clients = [(); 3].map(|()| backend.client());
    let clients = join_all(clients).await;
    repeated_write_gets_the_first_answer_from_every_gateway(&clients).await;
    key_belongs_to_one_request(&clients[0]).await;
    simultaneous_requests_with_one_key_happen_once(&clients).await;
}

fn with_key(request: HttpRequest, key: &str) -> HttpRequest {
    request.header("idempotency-key", key)
}

/// Checks that the second response repeats the first one.
#[track_caller]
fn assert_replayed(first: &HttpResponse, second: &HttpResponse) {
    assert!(first.status < 300, "{first:?}");
    assert_eq!((first.status, first.text()), (second.status, second.text()));
    assert_eq!(first.header("etag"), second.header("etag"));
    assert_eq!(first.header("idempotency-replayed"), None);
    assert_eq!(second.header("idempotency-replayed"), Some("true"));
}

async fn repeated_write_gets_the_first_answer_from_every_gateway(clients: &[HttpClient]) {
    let client = &clients[0];
    let token = client.acquire("a").await;
    let requests = |client: &HttpClient| {
        let operations = json!([{"op": "put", "fence": "a", "key": "t", "value": 1}, {"op": "delete", "fence": "a", "key": "k"}]);
        [
            client.put("a", "k", &token, "{}"),
            client.patch("a", "k", &token, r#"{"m":2}"#),
            client.transact(json!({"a": token}), operations),
            client.delete("a", "t", &token),
        ]
    };
    for (index, request) in requests(client).into_iter().enumerate() {
        let first = with_key(request, "key").await;
        // Written meanwhile: the repeated request does not undo it.
        for key in ["k", "t"] {
            client.put("a", key, &token, "{}").await;
        }
        for client in clients {
            let request = requests(client).into_iter().nth(index).unwrap();
            assert_replayed(&first, &with_key(request, "key").await);
        }
        for key in ["k", "t"] {
            assert_eq!(client.text("a", key).await.as_deref(), Some("{}"));
        }
    }
    // The same record in another spelling of its path.
    let request = client.request("PUT", "/v1/fences/%61/records/%6b").token(&token);
    let repeated = with_key(request.body("{}"), "key").await.expect(201);
    assert_eq!(repeated.header("idempotency-replayed"), Some("true"));
}

async fn key_belongs_to_one_request(client: &HttpClient) {
    let table = r#"
        # A repeated write gets the first answer also with a stale token.
        POST b/lease                                                    -> 201 | {"token": "<stale>"}
        PUT b/records/k | token: $stale | idempotency-key: key | 1      -> 201 | etag: <tag> | <body> | idempotency-replayed:
        DELETE b/lease | token: $stale                                  -> 204
        POST b/lease                                                    -> 201 | {"token": "<b>"}
        PUT b/records/k | token: $b | 2                                 -> 200
        PUT b/records/k | token: ($stale|$b) | idempotency-key: key | 1 -> 201 | etag: $tag | $body | idempotency-replayed: true
        PUT b/records/k | token: $stale | idempotency-key: another | 1  -> 412 token-stale
        GET b/records/k                                                 -> 200 | 2

        PUT b/records/k | token: $b | idempotency-key: key | 2
        PUT b/records/k | token: $b | idempotency-key: key | if-match: * | 1 -> 422 idempotency-key-reused
        # With another method or path, it is another key.
        DELETE b/records/k | token: $b | idempotency-key: key  -> 204
        PUT b/records/l | token: $b | idempotency-key: key | 2 -> 201
        GET b/records/k                                        -> 404

        # A refused write leaves its key unused.
        PUT b/records/m | token: $stale | idempotency-key: put | {} -> 412 token-stale
        PATCH b/records/m | token: $b | idempotency-key: patch | {} -> 404 record-not-found
        PUT b/records/m | token: $b | idempotency-key: put | {}     -> 201 | idempotency-replayed:
        PATCH b/records/m | token: $b | idempotency-key: patch | {} -> 200 | idempotency-replayed:
    "#;
    client.exchange([], table).await;
}

async fn simultaneous_requests_with_one_key_happen_once(clients: &[HttpClient]) {
    let token = clients[0].acquire("c").await;
    clients[0].put("c", "k", &token, "{}").await.expect(201);
    for round in 0..5 {
        let key = format!("key {round}");
        let requests = (0..20).map(|i| with_key(clients[i % 2].patch("c", "k", &token, r#"{"a":1}"#), &key));
        let (mut first, mut tags) = (0, BTreeSet::new());
        for response in join_all(requests.map(IntoFuture::into_future)).await {
            if response.status == 409 {
                response.problem(409, "idempotency-key-in-flight");
                continue;
            }
            tags.insert(response.etag());
            first += usize::from(response.expect(200).header("idempotency-replayed").is_none());
        }
        assert_eq!((first, tags.len()), (1, 1));
    }
}

async fn expired_key_is_unused(backend: GatewayBackend) {
    let gateway = backend
        .gateway_with(|config| config.idempotency_keep = SHORT_TIMEOUT)
        .await;
    let client = gateway.client();
    let token = client.acquire("a").await;
    let put = |value: &'static str| with_key(client.put("a", "k", &token, value), "key");
    put("1").await.expect(201);
    // Not deleted yet.
    eventually(CONDITION_TIMEOUT, async || put("2").await.status == 200).await;
    let (_, store) = fencegate_gateway::open(&backend.store, None).await.unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        store.delete_expired_keys().await.unwrap() == 1
    })
    .await;
    assert_eq!(store.delete_expired_keys().await.unwrap(), 0);
}

#[tokio::test]
async fn malformed_keys_are_refused() {
    let table = r#"
        POST a/lease -> 201 | {"token": "<a>"}
        PUT a/records/k | token: $a | idempotency-key: (|ü|$x256) -> 400 header-malformed
        GET a/records/k -> 404
    "#;
    sqlite_client().await.exchange([], table).await;
}

#[tokio::test]
async fn clients_do_not_share_keys() {
    let backend = GatewayBackend::sqlite().await;
    let rights = json!({"*": ["lease", "write"]});
    let clients = ClientsFile::new([("a", rights.clone()), ("b", rights)]);
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    let [a, b] = ["a", "b"].map(|name| gateway.client().with_credential(clients.key(name)));
    let token = a.acquire("f").await;
    let put = |client: &HttpClient, value: &'static str| with_key(client.put("f", "k", &token, value), "1");
    let first = put(&a, "x").await.expect(201);
    assert_replayed(&first, &put(&a, "x").await);
    put(&a, "y").await.problem(422, "idempotency-key-reused");
    assert_eq!(
        put(&b, "y").await.expect(200).header("idempotency-replayed"),
        None
    );
}

/// It is not waited for, and delays no other write.
#[tokio::test]
async fn key_of_a_running_request_is_refused() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    let put = || with_key(client.put("a", "k", &token, "1"), "key");
    put().await.expect(201);
    // A running request holds the advisory lock of its key.
    let mut session = Session::open(&backend.store).await;
    let claim =
        "begin; select pg_advisory_xact_lock(fencegate.token_lock(scope)) from fencegate.idempotency_key";
    session.must(claim).await;
    put().await.problem(409, "idempotency-key-in-flight");
    client.put("a", "k", &token, "2").await.expect(200);
    session.must("rollback").await;
    assert_eq!(
        put().await.expect(201).header("idempotency-replayed"),
        Some("true")
    );
}

#[tokio::test]
async fn tokens_and_keys_are_stored_as_hashes() {
    let backend = GatewayBackend::postgres().await;
    let client = backend.client().await;
    let token = client.acquire("a").await;
    let put = with_key(client.put("a", "k", &token, "1"), "key-in-confidence");
    put.await.expect(201);
    let mut session = Session::open(&backend.store).await;
    for table in ["idempotency_key", "current_token"] {
        let row = session
            .text(&format!("select t::text from fencegate.{table} t"))
            .await;
        let secret = token.strip_prefix(number(&token)).unwrap();
        for secret in [&secret[1..], "in-confidence", &hex::encode("key-in-confidence")] {
            assert!(!row.contains(secret), "{row}");
        }
    }
}

/// How often the connection to the database is cut, by gateway.
const CONNECTION_CUTS: usize = 40;

/// A write that does not succeed twice, of each kind in turn. Returns also the record that it writes.
fn write_once(client: &HttpClient, token: &str, gateway: usize, i: usize) -> (HttpRequest, String) {
    let key = format!("{gateway}/{i}");
    let request = match i % 3 {
        0 => client.put("a", &key, token, "once").header("if-none-match", "*"),
        1 => {
            let operation = json!({"op": "put", "fence": "a", "key": key, "value": 1, "if_none_match": "*"});
            client.transact(json!({"a": token}), json!([operation]))
        }
        _ => {
            let counter = format!("{gateway}/counter");
            let patch = json!({ i.to_string(): "once" }).to_string();
            return (with_key(client.patch("a", &counter, token, patch), &key), counter);
        }
    };
    (with_key(request, &key), key)
}

/// Each minute, the gateway also commits its deletion of expired keys. That message ends in `; commit; begin`.
fn is_commit_of_a_request(bytes: &[u8]) -> bool {
    bytes.ends_with(b"; commit\0")
}

/// Loses the answers to commits, and repeats the requests.
async fn cut_commits(gateway: usize, client: &HttpClient, proxy: &Proxy, database: &PgPool, token: &str) {
    let counter = format!("{gateway}/counter");
    client.put("a", &counter, token, "{}").await.expect(201);
    for i in 0..CONNECTION_CUTS {
        let cut = proxy.cut_on_request(is_commit_of_a_request);
        let (request, record) = write_once(client, token, gateway, i);
        request.await.problem(503, "outcome-unknown");
        let cut = tokio::time::timeout(CONDITION_TIMEOUT, cut).await;
        cut.expect("a commit was sent").expect("its answer was lost");
        let mut repeated = None;
        eventually(CONDITION_TIMEOUT, async || {
            let response = write_once(client, token, gateway, i).0.await;
            // The server may not have finished the first request.
            let is_running = response.status == 409;
            repeated = Some(response);
            !is_running
        })
        .await;
        let response = repeated.unwrap();
        assert_eq!(response.header("idempotency-replayed"), Some("true"));
        let body = response.json();
        let version = body.get("version").unwrap_or(&body["results"][0]["version"]);
        let stored = client.read("a", &record).await.etag();
        assert_eq!(stored, format!("\"{}\"", version.as_str().unwrap()));
        // The proxy keeps the server's end of a cut connection open, and the server has a limited number.
        // A connection of another gateway could begin its next request before the signal arrives.
        let idle = "select pg_terminate_backend(pid) from pg_stat_activity
                     where usename = 'gateway' || $1 and state like 'idle%'
                       and query like 'set local%commit%'";
        let terminate = sqlx::query(idle).bind(gateway.to_string());
        terminate.execute(database).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_write_gets_the_first_answer_after_the_connection_to_the_database_was_cut() {
    let backend = GatewayBackend::postgres().await;
    let database = PgPool::connect(&backend.store).await.unwrap();
    let token = backend.client().await.acquire("a").await;
    let gateways = (0..3).map(async |index| {
        let (proxy, url) = backend.database_proxy().await;
        let create = format!("create role gateway{index} login superuser");
        Session::open(&backend.store).await.must(&create).await;
        let url = url.replace("postgres@", &format!("gateway{index}@"));
        let gateway = InProcessGateway::start(&url, None, Default::default()).await;
        cut_commits(index, &gateway.client(), &proxy, &database, &token).await;
    });
    tokio::time::timeout(Duration::from_secs(200), join_all(gateways))
        .await
        .expect("cuts are fast");
}
