//! External locks: a program locks with etcd or ZooKeeper alone, and sends the bare number of its lock as token.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use testkit::{
    etcd::EtcdLockClient,
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{ClientsFile, HttpResponse, assert_json},
};
use tokio::io::AsyncWriteExt;
use zookeeper_client::{Acls, Client as ZookeeperClient, CreateMode, Error as ZookeeperError};

use super::tokens::{assert_stale, fenced_requests};
use crate::{
    in_process_gateway::GatewayBackend,
    records::bulk_writes::{begin_stream, chunk},
};

/// A program that locks without fencegate.
enum ExternalLockClient {
    Etcd(Box<EtcdLockClient>),
    /// With the path of its znode.
    Zookeeper(ZookeeperClient, String),
}

impl ExternalLockClient {
    async fn new(backend: &GatewayBackend) -> Self {
        match (&backend.etcd, &backend.zookeeper) {
            (Some(etcd), _) => Self::Etcd(Box::new(EtcdLockClient::connect(etcd).await)),
            (None, Some(zookeeper)) => {
                let client = ZookeeperClient::connect(&zookeeper.endpoint()).await;
                Self::Zookeeper(client.unwrap(), String::new())
            }
            (None, None) => panic!("this backend has no lock service"),
        }
    }

    /// Joins the queue of a fence, and returns the number of the lock.
    async fn lock(&mut self, fence: &str) -> String {
        let number = match self {
            Self::Etcd(client) => client.lock(fence).await,
            Self::Zookeeper(client, path) => {
                let queue = format!("/fencegate/locks/{fence}");
                let znode = format!("{queue}/{}__lock__", uuid::Uuid::new_v4().simple());
                let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
                let ephemeral = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
                // ZooKeeper can delete an empty queue of the gateway at any time, so also just after `mkdir`.
                let (stat, sequence) = loop {
                    match client.create(&znode, b"", &ephemeral).await {
                        Err(ZookeeperError::NoNode) => client.mkdir(&queue, &persistent).await.unwrap(),
                        created => break created.unwrap(),
                    }
                };
                *path = format!("{znode}{sequence}");
                stat.czxid
            }
        };
        number.to_string()
    }

    async fn unlock(&mut self, fence: &str) {
        match self {
            Self::Etcd(client) => client.unlock(fence).await,
            Self::Zookeeper(client, path) => client.delete(path, None).await.unwrap(),
        }
    }
}

async fn holder_writes_with_its_number_while_it_has_the_lock(backend: GatewayBackend) {
    let client = backend.client().await;
    let mut program = ExternalLockClient::new(&backend).await;
    let number = program.lock("a").await;
    let held = r#"POST a/lease -> 409 lock-held | {"holder": {"number": "$number", "external": true}}"#;
    client.exchange([("number", &number)], held).await;
    // No other number is accepted, and none changes the fence.
    let own: i64 = number.parse().unwrap();
    for guess in [1, own - 1, own + 1, own + 1000, i64::MAX] {
        assert_stale(&client, "a", &guess.to_string(), None).await;
    }
    assert!(matches!(client.number("a").await.as_deref(), None | Some("0")));

    let checked = client.check("a", &number).await.expect(200).json();
    assert_eq!(checked["current"], number);
    client.put("a", "k", &number, "{}").await.expect(201);
    for request in fenced_requests(&client, "a", &number) {
        let response = request.await;
        // The record is deleted on the way.
        assert!(
            response.status < 300 || response.status == 404 || response.status == 409,
            "{response:?}"
        );
    }
    // A write that is repeated after the lock's end gets its first answer.
    let put = "PUT a/records/k | token: $number | idempotency-key: one | last -> 200 | etag: <tag> | idempotency-replayed: ";
    let seen = client.exchange([("number", &number)], put).await;
    program.unlock("a").await;
    let repeated = put.replace("<tag>", "$tag") + "true";
    client
        .exchange([("number", &number), ("tag", &seen["tag"])], &repeated)
        .await;
    assert_stale(&client, "a", &number, None).await;
    let token = client.acquire("a").await;
    assert_stale(&client, "a", &number, None).await;
    assert_eq!(client.text("a", "k").await.as_deref(), Some("last"));
    client.put("a", "k", &token, "v").await.expect(200);
}

/// A fenced read ends the writes of the last holder before it reads. In the other order, a write between the two would be
/// missing in the value that the new holder changes.
async fn fenced_read_sees_every_write_of_the_last_holder(backend: GatewayBackend) {
    let client = backend.client().await;
    let rounds = (0..12).map(async |round| {
        let fence = format!("f{round}");
        // Its lock expires, and it goes on writing.
        let last_holder = client.acquire_for(&fence, backend.ttl).await;
        client.put(&fence, "k", &last_holder, "0").await.expect(201);
        let write_until_refused = async {
            for value in 1.. {
                let written = client.put(&fence, "k", &last_holder, value.to_string()).await;
                if written.status >= 300 {
                    written.problem(412, "token-stale");
                    return value - 1;
                }
            }
            unreachable!()
        };
        let read_and_write = async {
            let mut program = ExternalLockClient::new(&backend).await;
            let number = program.lock(&fence).await;
            let path = format!("/v1/fences/{fence}");
            eventually(CONDITION_TIMEOUT, async || {
                client.get(&path).await.json()["holder"]["number"] == *number
            })
            .await;
            let value: i64 = client
                .read(&fence, "k")
                .token(&number)
                .await
                .expect(200)
                .text()
                .parse()
                .unwrap();
            client
                .put(&fence, "k", &number, format!("{value} and more"))
                .await
                .expect(200);
            value
        };
        let (written, read) = tokio::join!(write_until_refused, read_and_write);
        assert_eq!(written, read, "an acknowledged write was lost");
        assert_eq!(
            client.text(&fence, "k").await,
            Some(format!("{written} and more"))
        );
    });
    join_all(rounds).await;
}

async fn holder_ends_its_turn_with_its_number(backend: GatewayBackend) {
    let client = backend.client().await;
    let mut program = ExternalLockClient::new(&backend).await;
    for writes in [true, false, true] {
        let number = program.lock("a").await;
        let wrong = (number.parse::<i64>().unwrap() + 1).to_string();
        if writes {
            assert!(client.put("a", "k", &number, "v").await.status < 300);
        }
        let turn = r#"
            DELETE a/lease | token: $wrong -> 412 token-stale | {"detail": "*create revision*czxid*"}
            DELETE a/lease?exit_code=0 | token: $number -> 204 | run-succeeded: true
            DELETE a/lease | token: $number -> 204
            GET /v1/troubles -> 200 | {"troubles": []}
        "#;
        client
            .exchange([("number", &number), ("wrong", &wrong)], turn)
            .await;
        program.unlock("a").await;
        client.release("a", &number).await.problem(412, "token-stale");
    }
    let history = r#"GET a/history -> 200
        | {"history": [{"outcome": "released"}, {"outcome": "released"}, {"outcome": "released"}]}"#;
    client.exchange([], history).await;

    // A write that arrives between the release and the unlock does not take the fence again.
    let number = program.lock("a").await;
    client.put("a", "k", &number, "last").await.expect(200);
    client.release("a", &number).await.expect(204);
    client
        .put("a", "k", &number, "late")
        .await
        .problem(412, "token-stale");
    assert_eq!(client.text("a", "k").await.as_deref(), Some("last"));

    // The database grants the next lease, and a repeated release leaves that alone.
    let (locks, _) = fencegate_gateway::open(&backend.store, None).await.unwrap();
    let next = locks.try_acquire("a", CONDITION_TIMEOUT).await.unwrap();
    client.release("a", &number).await.expect(204);
    next.renew().await.unwrap();
}

async fn stream_of_records_ends_with_the_lock(backend: GatewayBackend) {
    let client = backend.client().await;
    let mut program = ExternalLockClient::new(&backend).await;
    let number = program.lock("a").await;
    let mut upload = begin_stream(&client, &number).await;
    for key in ["first", "second"] {
        upload.write_all(&chunk(key)).await.unwrap();
        eventually(CONDITION_TIMEOUT, async || client.text("a", key).await.is_some()).await;
    }
    // No other holder sends its number, so the fence keeps its token.
    program.unlock("a").await;
    let rest = [chunk("late"), b"0\r\n\r\n".to_vec()].concat();
    upload.write_all(&rest).await.unwrap();
    let problem = HttpResponse::read(upload).await.problem(412, "token-stale");
    assert_json(&problem, &json!({"written": 2, "failed": [], "last_line": 2}));
    assert_eq!(client.text("a", "late").await, None);
}

macro_rules! with_etcd_and_zookeeper {
    ($($test:ident)*) => {
        mod etcd {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $test() {
                super::$test(crate::in_process_gateway::GatewayBackend::etcd().await).await;
            })*
        }

        mod zookeeper {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $test() {
                super::$test(crate::in_process_gateway::GatewayBackend::zookeeper().await).await;
            })*
        }
    };
}

with_etcd_and_zookeeper! {
    holder_writes_with_its_number_while_it_has_the_lock
    fenced_read_sees_every_write_of_the_last_holder
    holder_ends_its_turn_with_its_number
    stream_of_records_ends_with_the_lock
}

#[tokio::test]
async fn turn_that_spans_a_restart_of_postgres_ends_cleanly() {
    let mut backend = GatewayBackend::etcd().await;
    let client = backend.client().await;
    let number = ExternalLockClient::new(&backend).await.lock("a").await;
    client.put("a", "k", &number, "v").await.expect(201);
    backend.postgres.as_mut().unwrap().restart().await;
    eventually(CONDITION_TIMEOUT, async || {
        client.release("a", &number).await.status == 204
    })
    .await;
    client.exchange([], "GET a/history -> 200 | ! expired").await;
    client
        .put("a", "k", &number, "late")
        .await
        .problem(412, "token-stale");
}

/// Other clients can see the number. The first use takes the fence, so it needs the right to write.
#[tokio::test]
async fn number_belongs_to_the_first_client_that_may_write() {
    let backend = GatewayBackend::etcd().await;
    let clients = ClientsFile::new([
        ("reader", json!({"a": ["read", "lease"]})),
        ("first", json!({"a": ["read", "write"]})),
        ("second", json!({"a": ["read", "write"]})),
    ]);
    let gateway = backend
        .gateway_with(|config| *config = clients.config(None))
        .await;
    let client = |name: &str| gateway.client().with_credential(clients.key(name));
    let number = ExternalLockClient::new(&backend).await.lock("a").await;
    for request in fenced_requests(&client("reader"), "a", &number) {
        request.await.problem(403, "forbidden");
    }
    client("first").put("a", "k", &number, "v").await.expect(201);
    for request in fenced_requests(&client("second"), "a", &number) {
        request.await.problem(412, "token-stale");
    }
    client("reader")
        .release("a", &number)
        .await
        .problem(403, "forbidden");
    client("second")
        .release("a", &number)
        .await
        .problem(412, "token-stale");
    client("first").read("a", "k").token(&number).await.expect(200);
    client("first").release("a", &number).await.expect(204);
}

#[tokio::test]
async fn number_is_refused_while_the_lock_service_is_down() {
    let mut backend = GatewayBackend::etcd().await;
    let gateway = backend
        .gateway_with(|config| config.lease_timeout = Duration::from_secs(5))
        .await;
    let client = gateway.client();
    let number = ExternalLockClient::new(&backend).await.lock("a").await;
    let token = client.acquire("b").await;
    let put = |value: &'static str| client.put("a", "k", &number, value);
    put("v").await.expect(201);
    backend.etcd.as_mut().unwrap().kill9();
    put("w").await.problem(503, "lock-service-unavailable");
    client.put("b", "k", &token, "v").await.expect(201);
    backend.etcd.as_mut().unwrap().restart().await;
    eventually(CONDITION_TIMEOUT, async || put("w").await.status == 200).await;
}
