//! `GET /v1/events`: server-sent events, and resuming after a lost connection.

use serde_json::{Value, json};
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, assert_json, number},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpSocket,
};

use crate::{
    in_process_gateway::{GatewayBackend, sqlite_client, sqlite_gateway},
    rows::ServedTables,
};

on_every_store! {
    leases_writes_and_refusals_are_published
}

/// A client that listens to events.
struct Listener {
    response: reqwest::Response,
    text: String,
    /// The last id that it received, as browsers store it.
    last_id: Option<String>,
}

#[derive(Debug, PartialEq)]
struct Event {
    kind: String,
    data: Value,
}

impl Event {
    /// Checks that the event is about this token, and shows its number only.
    #[track_caller]
    fn assert(self, kind: &str, fence: &str, token: &str) -> Value {
        let expected = json!({"fence": fence, "token": number(token), "client": "anonymous", "at": "*Z"});
        assert_eq!(self.kind, kind, "{self:?}");
        assert_json(&self.data, &expected);
        assert!(!self.data.to_string().contains(token), "{self:?}");
        self.data
    }
}

impl Listener {
    async fn new(client: &HttpClient, query: &str) -> Self {
        Self::resume(client, query, None).await
    }

    async fn resume(client: &HttpClient, query: &str, last_id: Option<&str>) -> Self {
        let mut request = client.get(&format!("/v1/events{query}"));
        if let Some(id) = last_id {
            request = request.header("last-event-id", id);
        }
        let response = request.open().await;
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        assert_eq!(response.headers()["cache-control"], "no-store");
        Self {
            response,
            text: String::new(),
            last_id: None,
        }
    }

    /// Returns the next block of lines; `None` at the end of the stream.
    async fn block(&mut self) -> Option<String> {
        loop {
            if let Some((block, rest)) = self.text.split_once("\n\n") {
                let (block, rest) = (block.to_owned(), rest.to_owned());
                self.text = rest;
                return Some(block);
            }
            let chunk = tokio::time::timeout(CONDITION_TIMEOUT, self.response.chunk()).await;
            let chunk = chunk.expect("an event arrives").unwrap()?;
            self.text.push_str(std::str::from_utf8(&chunk).unwrap());
        }
    }

    /// Returns the next event; `None` at the end of the stream.
    async fn next(&mut self) -> Option<Event> {
        loop {
            let block = self.block().await?;
            let field = |name: &str| {
                block
                    .lines()
                    .find_map(|line| line.strip_prefix(name))
                    .map(str::to_owned)
            };
            self.last_id = field("id: ").or(self.last_id.take());
            if let Some(data) = field("data: ") {
                let data = serde_json::from_str(&data).unwrap();
                return Some(Event {
                    kind: field("event: ").unwrap(),
                    data,
                });
            }
        }
    }

    async fn event(&mut self) -> Event {
        self.next().await.expect("the stream goes on")
    }

    /// Returns the id that every listener receives at once.
    async fn first_id(&mut self) -> String {
        loop {
            let block = self.block().await.unwrap();
            if let Some(id) = block.lines().find_map(|line| line.strip_prefix("id: ")) {
                return id.into();
            }
        }
    }
}

/// Writes several records in one transaction.
async fn write_many(client: &HttpClient, token: &str, count: usize, key: &str) {
    let operation = |i| json!({"op": "put", "fence": "f", "key": format!("{i}-{key}"), "value": i});
    let operations = (0..count).map(operation).collect();
    client.transact(json!({"f": token}), operations).await.expect(200);
}

async fn leases_writes_and_refusals_are_published(backend: GatewayBackend) {
    let gateway = backend
        .gateway_with(|config| config.allow_force_release = true)
        .await;
    let client = gateway.client();
    let mut listener = Listener::new(&client, "?prefix=f").await;

    client.acquire("other").await;
    let options = json!({"ttl": backend.ttl, "label": "worker-7"});
    let stale = client.lease("f", options).await.expect(201).token();
    let data = listener.event().await.assert("acquired", "f", &stale);
    assert_eq!(data["label"], "worker-7");
    assert!(
        data["ttl_ms"].as_u64() >= Some(600) && data["waited_ms"].is_u64(),
        "{data}"
    );
    let token = client.acquire("f").await;
    listener.event().await.assert("acquired", "f", &token);

    let version = client.put("f", "k/1", &token, "v").await.expect(201).json()["version"].clone();
    client.delete("f", "k/1", &token).await.expect(204);
    for (change, version) in [("put", version), ("delete", Value::Null)] {
        let data = listener.event().await.assert("written", "f", &token);
        assert_eq!(
            (&data["key"], &data["change"], &data["version"]),
            (&json!("k/1"), &json!(change), &version)
        );
    }
    write_many(&client, &token, 2, "k").await;
    for key in ["0-k", "1-k"] {
        assert_eq!(listener.event().await.assert("written", "f", &token)["key"], key);
    }

    client
        .put("f", "k", &stale, "late")
        .await
        .problem(412, "token-stale");
    let data = listener.event().await.assert("refused", "f", &stale);
    assert_eq!(
        (&data["reason"], &data["current"]),
        (&json!("stale"), &json!(number(&token)))
    );
    client.renew("f", &stale).await.problem(412, "lease-lost");
    listener.event().await.assert("lost", "f", &stale);

    // The second release does nothing.
    for _ in 0..2 {
        client.release("f", &token).await.expect(204);
    }
    listener.event().await.assert("released", "f", &token);
    let token = client.acquire("f").await;
    listener.event().await.assert("acquired", "f", &token);
    client.force_release("f").await.expect(204);
    let event = listener.event().await;
    assert_eq!(
        (&*event.kind, &event.data["fence"]),
        ("force-released", &json!("f"))
    );
    // This renewal is not late, so it has no event.
    client.renew("f", &token).await.problem(412, "lease-lost");

    gateway.shutdown.cancel();
    assert_eq!(listener.event().await.kind, "draining");
    assert_eq!(listener.next().await, None);
    gateway.ended().await;
}

#[tokio::test]
async fn listener_resumes_after_its_last_event() {
    let client = sqlite_client().await;
    let mut listener = Listener::new(&client, "").await;
    let start = listener.first_id().await;
    let token = client.acquire("f").await;
    client.put("f", "1", &token, "v").await.expect(201);
    listener.event().await.assert("acquired", "f", &token);
    listener.event().await.assert("written", "f", &token);
    let later = listener.last_id.take().unwrap();
    drop(listener);
    client.put("f", "2", &token, "v").await.expect(201);
    client.release("f", &token).await.expect(204);
    for (query, id, kinds) in [
        ("", &later, &["written", "released"][..]),
        ("", &start, &["acquired", "written", "written", "released"]),
        ("?kinds=released,acquired", &start, &["acquired", "released"]),
    ] {
        let mut resumed = Listener::resume(&client, query, Some(id)).await;
        for kind in kinds {
            resumed.event().await.assert(kind, "f", &token);
        }
    }
}

#[tokio::test]
async fn listener_learns_that_it_missed_events() {
    let backend = GatewayBackend::sqlite().await;
    let (client, other) = (backend.client().await, backend.client().await);
    let start = Listener::new(&client, "").await.first_id().await;
    // Another gateway, or another run of this one, has other events.
    let mut elsewhere = Listener::resume(&other, "", Some(&start)).await;
    assert_eq!(elsewhere.event().await.kind, "missed");

    let token = client.acquire("f").await;
    // More than are buffered.
    for _ in 0..33 {
        write_many(&client, &token, 128, "k").await;
    }
    client.release("f", &token).await.expect(204);
    let mut late = Listener::resume(&client, "", Some(&start)).await;
    let missed = late.event().await;
    assert_eq!((&*missed.kind, missed.data), ("missed", json!({"events": null})));
    late.event().await.assert("acquired", "f", &token);
    for _ in 0..4096 {
        late.event().await.assert("written", "f", &token);
    }
    late.event().await.assert("released", "f", &token);
    // The events of leases have a buffer of their own.
    let mut leases = Listener::resume(&client, "?kinds=acquired,released", Some(&start)).await;
    leases.event().await.assert("acquired", "f", &token);
}

#[tokio::test]
async fn listener_that_does_not_read_delays_no_other_client() {
    // The gateway does not disconnect it meanwhile.
    let gateway = sqlite_gateway(|config| config.stall_timeout = CONDITION_TIMEOUT * 10).await;
    let client = gateway.client();
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stream = socket
        .connect(([127, 0, 0, 1], gateway.port).into())
        .await
        .unwrap();
    let request = b"GET /v1/events?kinds=written HTTP/1.1\r\nHost: localhost\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");

    let token = client.acquire("f").await;
    // 12 MB: more than the system and the gateway keep for a connection.
    for _ in 0..80 {
        write_many(&client, &token, 128, &"k".repeat(1000)).await;
    }
    let mut lines = BufReader::new(stream).lines();
    let mut written = 0;
    loop {
        let line = tokio::time::timeout(CONDITION_TIMEOUT, lines.next_line()).await;
        let line = line.expect("it learns that it missed events").unwrap();
        match line.expect("the connection stays open").as_str() {
            "event: missed" => break,
            "event: written" => written += 1,
            _ => {}
        }
    }
    assert!(written < 80 * 128);
}

#[tokio::test]
async fn listeners_are_limited() {
    let gateway = sqlite_gateway(|config| config.max_listeners = 2).await;
    let client = gateway.client();
    let first = Listener::new(&client, "").await;
    let _second = Listener::new(&client, "").await;
    client.get("/v1/events").await.problem(503, "too-many-listening");
    drop(first);
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/v1/events").open().await.status() == 200
    })
    .await;
}

#[tokio::test]
async fn malformed_requests_for_events_are_refused() {
    let table = "
        GET /v1/events | last-event-id: (|x|1|00000000-x|00000000-99999999999999999999) -> 400 header-malformed
        GET /v1/events?(kinds=|kinds=acquired,|kinds=all|colour=red) -> 400 query-malformed
        GET /v1/events?fence=a%2Fb                                   -> 400 name-malformed
    ";
    sqlite_client().await.exchange([], table).await;
}

#[tokio::test]
async fn written_row_is_published_with_its_table_and_key() {
    let served = ServedTables::invoices("").await;
    let token = served.client.acquire("billing").await;
    let mut listener = Listener::new(&served.client, "").await;
    let insert = served.client.request("POST", "/v1/fences/billing/tables/invoice");
    let written = insert.token(&token).body("{}").await.expect(201).json();
    let data = listener
        .next()
        .await
        .unwrap()
        .assert("written", "billing", &token);
    let expected =
        json!({"table": "invoice", "key": "100", "change": "insert", "version": written["version"]});
    assert_json(&data, &expected);
}

#[tokio::test]
async fn stream_with_a_limit_has_the_newest_events_and_ends() {
    let client = sqlite_client().await;
    let token = client.acquire("a").await;
    client.put("a", "k", &token, "v").await.expect(201);
    client.release("a", &token).await.expect(204);
    client.acquire("b").await;
    let mut listener = Listener::new(&client, "?fence=a&limit=2").await;
    listener.event().await.assert("written", "a", &token);
    listener.event().await.assert("released", "a", &token);
    assert_eq!(listener.next().await, None);
}
