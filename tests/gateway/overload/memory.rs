//! Memory of a gateway with the default limits: less than the files in `deploy/` allow.
//!
//! `cargo nextest run --ignore-default-filter --no-capture --test gateway memory` prints the
//! peaks: see docs/operations/gateway.md.

use axum::http::Request;
use fencegate_gateway::http::Config;
use futures::future::join_all;
use testkit::{Postgres, Session, gateway::lease};
use tokio_util::task::AbortOnDropHandle;

use super::*;

/// Part of the limit in `deploy/`. The rest is for TLS and for buffers that large requests have grown, which
/// `tests/deployment/shipped_limits.py` measures.
const CONTAINER_MIB: usize = 256;

/// An allocator may keep freed memory for each thread, so the budget is checked as on a large machine.
const MANY_THREADS: (&str, &str) = ("TOKIO_WORKER_THREADS", "16");

/// What docs/operations/gateway.md allows for a connection after a large request.
const BYTES_PER_CONNECTION: usize = 120 * 1024;

const WAIT: &str = r#"{"wait": "5m"}"#;

type Http2Connection = (Vec<h2::client::ResponseFuture>, AbortOnDropHandle<()>);

impl LoadedGateway {
    #[track_caller]
    fn assert_fits_into_container(&self, clients: &str) {
        // The system can drop pages of the program file, and reads them again when they are needed.
        let peak = (self.memory("VmHWM") - self.memory("RssFile")) / BYTES_PER_MIB;
        println!("| {clients} | {peak} MiB |");
        assert!(peak < CONTAINER_MIB, "{clients}: {peak} MiB");
    }

    async fn metric(&self, name: &str) -> usize {
        let metrics = self.client.get("/metrics").await.text();
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.expect(name).parse().unwrap()
    }

    /// Waits for a lease on each of `count` connections.
    async fn wait_for_leases(&self, count: usize) -> Vec<TcpStream> {
        let (body, length) = (WAIT, WAIT.len());
        let path = lease("a");
        let request =
            format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}");
        let mut waiters = Vec::new();
        for _ in 0..count {
            waiters.push(self.send(request.as_bytes()).await);
        }
        self.until_waiting(count).await;
        waiters
    }

    async fn until_waiting(&self, count: usize) {
        eventually(CONDITION_TIMEOUT, async || {
            self.metric("fencegate_lease_requests_waiting").await == count
        })
        .await;
    }

    /// Sends 100 requests on an HTTP/2 connection.
    async fn send_http2(&self, method: &str, path: &str, body: &'static str) -> Http2Connection {
        let url = format!("http://localhost{path}");
        let handshake = h2::client::handshake(self.connect().await).await;
        let (mut requests, connection) = handshake.unwrap();
        let connection = AbortOnDropHandle::new(tokio::spawn(async { drop(connection.await) }));
        let mut responses = Vec::new();
        for _ in 0..100 {
            requests = requests.ready().await.unwrap();
            let request = Request::builder()
                .method(method)
                .uri(&url)
                .header("fencing-token", &self.token)
                .body(())
                .unwrap();
            let (response, mut stream) = requests.send_request(request, false).unwrap();
            stream.send_data(body.into(), true).unwrap();
            responses.push(response);
        }
        (responses, connection)
    }
}

#[tokio::test]
async fn default_limits_fit_into_the_container() {
    let postgres = Postgres::start().await;
    let store = postgres.url();
    let settings = [("FENCEGATE_STORE", store.as_str()), ("FENCEGATE_MIGRATE", "true")];
    let gateway = LoadedGateway::new(&settings).await;
    gateway.put_large().await.expect(201);
    gateway.assert_fits_into_container("none");

    // Nearly all waits and connections that there can be. They go on waiting.
    let _waiters = gateway.wait_for_leases(3_500).await;
    let mut http2_waiters = Vec::new();
    for _ in 0..14 {
        http2_waiters.push(gateway.send_http2("POST", &lease("a"), WAIT).await);
    }
    gateway.until_waiting(Config::default().max_waiting - 100).await;
    gateway.assert_fits_into_container("4,900 lease requests that wait, on 3,514 connections");

    let upload = gateway.put_head(&format!("Content-Length: {BYTES_PER_MIB}\r\n\r\n"))
        + &"x".repeat(BYTES_PER_MIB - 1);
    let mut uploads = Vec::new();
    for _ in 0..250 {
        uploads.push(gateway.send(upload.as_bytes()).await);
    }
    gateway.assert_fits_into_container("the same, and 250 unfinished uploads of 1 MiB");
    gateway.put_large().await.problem(503, "too-many-bodies");
    gateway.assert_serves().await;
    drop(uploads);
    eventually(CONDITION_TIMEOUT, async || {
        gateway.metric("fencegate_body_bytes").await == 0
    })
    .await;

    let mut unread = Vec::new();
    for _ in 0..2 {
        let (responses, connection) = gateway.send_http2("GET", &record("a", "large"), "").await;
        unread.push((join_all(responses).await, connection));
    }
    gateway.assert_fits_into_container(
        "the same, and 2 HTTP/2 connections that request 100 records of 1 MiB each, and read nothing",
    );
    drop(unread);

    let writes = (0..240).map(|number| {
        let key = format!("large-{number}");
        let write = gateway
            .client
            .put("a", &key, &gateway.token, vec![b'x'; BYTES_PER_MIB]);
        async { write.await.status }
    });
    let statuses = join_all(writes).await;
    assert!(
        statuses.iter().all(|status| [201, 503].contains(status)),
        "{statuses:?}"
    );
    assert!(statuses.contains(&201));
    gateway.assert_fits_into_container("the same, and 240 writes of 1 MiB at once");
}

#[tokio::test]
async fn waiters_leave_connections_for_renewals() {
    let gateway = LoadedGateway::new(&[("FENCEGATE_MAX_CONNECTIONS", "50")]).await;
    let mut waiters = Vec::new();
    let rejected = loop {
        let request = HttpClient::new(gateway.client.port()).lease("a", WAIT.parse().unwrap());
        let mut waiter = AbortOnDropHandle::new(tokio::spawn(request.into_future()));
        tokio::select! {
            response = &mut waiter => break response.unwrap(),
            () = gateway.until_waiting(waiters.len() + 1) => waiters.push(waiter),
        }
    };
    assert!(waiters.len() >= 40, "{}", waiters.len());
    assert_eq!(rejected.header("connection"), Some("close"));
    rejected.problem(503, "too-many-waiting");
    let holder = HttpClient::new(gateway.client.port());
    holder.renew("a", &gateway.token).await.expect(200);
}

/// Starts a gateway that serves a table, and a function whose result has nearly 4 MiB.
async fn gateway_with_rows(postgres: &Postgres) -> LoadedGateway {
    let create = "create table reading (id serial primary key, a int, b int, c int, d int, e int, f int);
                  create function long() returns text return repeat('x', 4000000)";
    Session::open(&postgres.url()).await.must(create).await;
    LoadedGateway::new(&[
        ("FENCEGATE_STORE", &postgres.url()),
        ("FENCEGATE_MIGRATE", "true"),
        ("FENCEGATE_TABLE", "reading:fence=a"),
        ("FENCEGATE_FUNCTION", "long:fence=a"),
        ("FENCEGATE_WRITE_TIMEOUT", "2m"),
        MANY_THREADS,
    ])
    .await
}

impl LoadedGateway {
    /// Checks the sum that docs/operations/gateway.md gives for the process and the bodies.
    fn assert_bodies_fit(&self, clients: &str) {
        self.assert_bodies_and_connections_fit(0, clients);
    }

    fn assert_bodies_and_connections_fit(&self, connections: usize, clients: &str) {
        let peak = (self.memory("VmHWM") - self.memory("RssFile")) / BYTES_PER_MIB;
        println!("| {clients} | {peak} MiB |");
        let allowed = 5 * Config::default().max_bodies + connections * BYTES_PER_CONNECTION;
        assert!(peak < 20 + allowed / BYTES_PER_MIB, "{clients}: {peak} MiB");
    }
}

#[tokio::test]
async fn bodies_of_many_small_values_stay_within_the_budget() {
    let postgres = Postgres::start().await;
    let gateway = gateway_with_rows(&postgres).await;
    let rows = r#"{"a":1,"b":2,"c":3,"d":4,"e":5,"f":6}"#.repeat(99_000);
    let operations = format!(r#"{{"tokens":{{}},"operations":[{}1]}}"#, "1,".repeat(1_800_000));
    for (path, body, count, status, clients) in [
        (
            "/v1/fences/a/tables/reading",
            rows,
            60,
            201,
            "60 writes of 99,000 rows at once, 3.5 MiB each",
        ),
        (
            "/v1/transactions",
            operations,
            6,
            400,
            "then 6 transactions with 1,800,000 operations each",
        ),
    ] {
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\nFencing-Token: {}\r\nContent-Length: {}\r\n\r\n{body}",
            gateway.token,
            body.len()
        );
        // The gateway closes the connection of a rejected upload that goes on for seconds.
        let post = async |_| {
            let mut start = [0; "HTTP/1.1 200".len()];
            gateway
                .send(request.as_bytes())
                .await
                .read_exact(&mut start)
                .await
                .ok()?;
            String::from_utf8_lossy(&start[9..]).parse::<u16>().ok()
        };
        let statuses: Vec<_> = join_all((0..count).map(post))
            .await
            .into_iter()
            .flatten()
            .collect();
        assert!(statuses.contains(&status), "{statuses:?}");
        assert!(
            statuses.iter().all(|each| [status, 503].contains(each)),
            "{statuses:?}"
        );
        gateway.assert_bodies_fit(clients);
    }
}

#[tokio::test]
async fn records_of_medium_size_stay_within_the_budget() {
    const CLIENTS: usize = 400;
    let postgres = Postgres::start().await;
    let gateway = gateway_with_rows(&postgres).await;
    let write = async |number| {
        let key = format!("medium-{number}");
        for _ in 0..12 {
            let value = vec![b'x'; 60_000];
            let written = gateway.client.put("a", &key, &gateway.token, value).await;
            assert!(matches!(written.status, 200 | 201), "{written:?}");
        }
    };
    join_all((0..CLIENTS).map(write)).await;
    gateway.assert_bodies_and_connections_fit(CLIENTS, "400 clients that each write 12 records of 60 KB");
}

#[tokio::test]
async fn merge_patches_of_many_small_values_stay_within_the_budget() {
    let postgres = Postgres::start().await;
    let gateway = gateway_with_rows(&postgres).await;
    let patch = format!(r#"{{"list":[{}1]}}"#, r#"{"":{"":1}},"#.repeat(85_000));
    let write = async |number| {
        let key = format!("patched-{number}");
        gateway
            .client
            .put("a", &key, &gateway.token, "{}")
            .await
            .expect(201);
        let request = gateway
            .client
            .request("PATCH", &record("a", &key))
            .token(&gateway.token);
        request
            .header("content-type", "application/merge-patch+json")
            .body(patch.clone())
            .await
            .expect(200);
    };
    join_all((0..4).map(write)).await;
    gateway.assert_bodies_fit("4 merge patches with 170,000 objects each");
}

#[tokio::test]
async fn results_that_no_client_reads_stay_within_the_budget() {
    let postgres = Postgres::start().await;
    let gateway = gateway_with_rows(&postgres).await;
    let path = "/v1/fences/a/functions/long";
    let (responses, connection) = gateway.send_http2("POST", path, "{}").await;
    let responses: Vec<_> = join_all(responses)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    let statuses: std::collections::BTreeSet<_> =
        responses.iter().map(|each| each.status().as_u16()).collect();
    assert_eq!(statuses, [200, 503].into());
    gateway.assert_bodies_fit("100 calls of a function, whose results of 4 MB are not read");
    drop((responses, connection));
    let succeeds = async || {
        gateway
            .client
            .request("POST", path)
            .token(&gateway.token)
            .await
            .status
            == 200
    };
    eventually(CONDITION_TIMEOUT, succeeds).await;
}
