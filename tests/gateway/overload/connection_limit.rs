//! Connections over the limit: they get a 503 or an answer to a health check, also over TLS and HTTP/2.

use std::{io, sync::Arc};

use axum::{body::Bytes, http::Request};
use h2::client::SendRequest;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use testkit::gateway::Authority;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinHandle,
};
use tokio_rustls::TlsConnector;

use super::*;

/// Few connections, and idle ones keep theirs.
const CONNECTION_LIMIT_SETTINGS: [(&str, &str); 3] = [
    ("FENCEGATE_MAX_CONNECTIONS", "50"),
    ("FENCEGATE_FIRST_HEAD_TIMEOUT", "5m"),
    ("FENCEGATE_HEAD_TIMEOUT", "5m"),
];

const PROBE_PATHS: [&str; 3] = ["/livez", "/readyz", "/metrics"];

impl LoadedGateway {
    /// Returns a connection that has its slot. The gateway does not assign slots in the order of arrival.
    async fn connect_with_slot(&self) -> TcpStream {
        let mut stream = self.send(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
        let mut response = Vec::new();
        while !response.ends_with(b"}") {
            assert_ne!(stream.read_buf(&mut response).await.unwrap(), 0);
        }
        stream
    }

    /// Checks that a connection from before the limit was reached is served on.
    async fn assert_serves_on(&self, connection: &mut TcpStream) {
        let request = self.put_head("Content-Length: 1\r\n\r\nv");
        connection.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        let read = tokio::time::timeout(CONDITION_TIMEOUT, connection.read_exact(&mut status)).await;
        read.expect("a response").unwrap();
        assert_eq!(&status, b"HTTP/1.1 201");
    }

    /// Returns how often a text is in the log.
    fn logged(&self, text: &str) -> usize {
        self.process.log().matches(text).count()
    }
}

/// Waits until all slots are taken.
async fn until_full(gateway: &Process) {
    eventually(CONDITION_TIMEOUT, async || {
        gateway.log().contains("connection not accepted")
    })
    .await;
}

#[tokio::test]
async fn connections_over_the_limit_are_refused_and_health_checks_answered() {
    let gateway = LoadedGateway::new(&CONNECTION_LIMIT_SETTINGS).await;
    let started = Instant::now();
    let mut early = gateway.connect_with_slot().await;
    let mut idle = gateway.connect_many(60).await;
    until_full(&gateway.process).await;
    gateway.assert_serves_on(&mut early).await;
    for probe in PROBE_PATHS {
        gateway.get(probe).await.expect(200);
    }
    let refused = gateway.get("/v1/fences").await;
    assert_eq!(
        (refused.header("retry-after"), refused.header("connection")),
        (Some("1"), Some("close"))
    );
    refused.problem(503, "too-many-connections");

    idle.extend(gateway.connect_many(500).await);
    eventually(CONDITION_TIMEOUT, async || {
        let metrics = gateway.get("/metrics").await.text();
        let value = |name: &str| -> u64 {
            let value = metrics.lines().find_map(|line| line.strip_prefix(name));
            value.expect(name).trim().parse().unwrap()
        };
        assert!(value("fencegate_client_connections ") <= 56, "{metrics}");
        assert!(
            value(r#"fencegate_connections_refused_total{how="rejected"}"#) >= 4,
            "{metrics}"
        );
        value(r#"fencegate_connections_refused_total{how="closed"}"#) >= 500
    })
    .await;
    let (lines, seconds) = (
        gateway.logged("connection not accepted"),
        started.elapsed().as_secs(),
    );
    assert!(
        (1..=seconds as usize + 1).contains(&lines),
        "{lines} lines in {seconds} s"
    );
    drop(idle);
    eventually(CONDITION_TIMEOUT, async || {
        gateway.get("/v1/fences").await.status == 200
    })
    .await;
}

/// As after a restart of the gateway. It is stopped, so it accepts none of them meanwhile.
#[tokio::test]
async fn thousand_clients_connect_at_once() {
    let gateway = LoadedGateway::new(&[]).await;
    gateway.process.stop();
    let connected = tokio::time::timeout(CONDITION_TIMEOUT, gateway.connect_many(1000)).await;
    assert!(connected.is_ok());
}

#[tokio::test]
async fn idle_connections_time_out() {
    let settings = [
        ("FENCEGATE_MAX_CONNECTIONS", "50"),
        ("FENCEGATE_FIRST_HEAD_TIMEOUT", "1s"),
    ];
    let gateway = LoadedGateway::new(&settings).await;
    let _idle = gateway.connect_many(60).await;
    eventually(CONDITION_TIMEOUT, async || {
        gateway.get("/v1/fences").await.status == 200
    })
    .await;
}

#[tokio::test]
async fn many_connections_leave_files_for_the_database() {
    let gateway = LoadedGateway::with_file_limit(256).await;
    let mut early = gateway.connect_with_slot().await;
    let _idle = gateway.connect_many(400).await;
    gateway.get("/readyz").await.expect(200);
    gateway.assert_serves_on(&mut early).await;
    assert_eq!(
        gateway.logged("the limit of open files allows fewer connections"),
        1
    );
    assert_eq!(gateway.logged("Too many open files"), 0);
}

/// An HTTP/2 connection.
struct Http2 {
    requests: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
}

impl Http2 {
    async fn new(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> io::Result<Self> {
        let handshake = h2::client::handshake(stream).await;
        let (requests, connection) = handshake.map_err(io::Error::other)?;
        Ok(Self {
            requests,
            connection: tokio::spawn(connection),
        })
    }

    async fn get(&mut self, path: &str) -> Result<HttpResponse, h2::Error> {
        let request = Request::get(format!("http://localhost{path}")).body(()).unwrap();
        self.requests = self.requests.clone().ready().await?;
        let response = self.requests.send_request(request, true)?.0.await?;
        let (head, mut stream) = response.into_parts();
        let mut body = Vec::new();
        while let Some(data) = stream.data().await {
            body.extend(data?);
        }
        Ok(HttpResponse {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    }

    /// Checks that the gateway closes the connection.
    async fn assert_closed(mut self) {
        let closed = tokio::time::timeout(CONDITION_TIMEOUT, &mut self.connection).await;
        if let Err(error) = closed.expect("the connection is closed").unwrap() {
            // Closed before this end had acknowledged it.
            assert!(error.is_io(), "{error}");
        }
        assert!(self.get("/livez").await.is_err());
    }
}

/// Checks that HTTP/2 connections over the limit get one answer each, more often than there are reserved slots.
async fn assert_refused_over_http2(connect: impl AsyncFn() -> io::Result<Http2>) {
    for path in [PROBE_PATHS.as_slice(), &["/v1/fences"]].concat().repeat(5) {
        let mut answered = None;
        eventually(CONDITION_TIMEOUT, async || {
            let Ok(mut connection) = connect().await else {
                return false;
            };
            let Ok(response) = connection.get(path).await else {
                return false;
            };
            connection.assert_closed().await;
            answered = Some(response);
            true
        })
        .await;
        let response = answered.unwrap();
        match path {
            "/v1/fences" => drop(response.problem(503, "too-many-connections")),
            _ => drop(response.expect(200)),
        }
    }
}

#[tokio::test]
async fn http_2_connections_over_the_limit_are_refused() {
    let gateway = LoadedGateway::new(&CONNECTION_LIMIT_SETTINGS).await;
    let connect = async || Http2::new(gateway.connect().await).await;
    let mut early = connect().await.unwrap();
    early.get("/v1/fences").await.unwrap().expect(200);
    let idle = gateway.connect_many(60).await;
    until_full(&gateway.process).await;
    assert_refused_over_http2(connect).await;
    // The earlier connection may have any number of requests.
    for _ in 0..3 {
        early.get("/v1/fences").await.unwrap().expect(200);
    }
    drop(idle);
    eventually(CONDITION_TIMEOUT, async || {
        gateway.get("/v1/fences").await.status == 200
    })
    .await;
}

#[tokio::test]
async fn tls_connections_over_the_limit_are_refused() {
    raise_file_limit();
    let (program, authority) = (Program::new(), Authority::new());
    authority.write_server_certificate(program.folder.path());
    let mut command = program.command(&[
        "serve",
        "--listen=127.0.0.1:0",
        "--tls-certificate=tls.pem",
        "--tls-key=tls.key",
    ]);
    command.envs(CONNECTION_LIMIT_SETTINGS);
    let (process, url) = program.serve_at(command).await;
    let address = url.strip_prefix("https://").unwrap();
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap())
        .unwrap();
    let mut config =
        ClientConfig::builder_with_provider(fencegate::internal::net::tls_provider::ring().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    let connect = async || {
        let stream = TcpStream::connect(address).await?;
        let name = ServerName::try_from("localhost").unwrap();
        Http2::new(connector.connect(name, stream).await?).await
    };
    let mut early = connect().await.unwrap();
    early.get("/v1/fences").await.unwrap().expect(200);
    // Connections count before their handshake.
    let mut idle = Vec::new();
    for _ in 0..60 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    until_full(&process).await;
    let http = authority.http_client(None);
    let get = async |path: &str| {
        let mut response = None;
        eventually(CONDITION_TIMEOUT, async || {
            response = http.get(format!("{url}{path}")).send().await.ok();
            response.is_some()
        })
        .await;
        response.unwrap()
    };
    for _ in 0..5 {
        for probe in PROBE_PATHS {
            assert_eq!(get(probe).await.status(), 200);
        }
        let refused = get("/v1/fences").await;
        assert_eq!(
            (refused.status().as_u16(), &refused.headers()["connection"]),
            (503, &"close".parse().unwrap())
        );
        assert!(refused.text().await.unwrap().contains("too-many-connections"));
    }
    assert_refused_over_http2(connect).await;
    early.get("/v1/fences").await.unwrap().expect(200);
    drop(idle);
    eventually(CONDITION_TIMEOUT, async || {
        get("/v1/fences").await.status() == 200
    })
    .await;
}
