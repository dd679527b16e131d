//! A list of gateways: the client switches to the next one after a failure.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use fencegate::{
    AcquireOptions, Lease,
    client::{Client, WriteOptions},
};
use futures::future::join_all;
use testkit::{
    Process, Proxy, eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
    gateway::{Authority, Program},
};

use super::{LONG_TTL, fence, key, once, text};
use crate::in_process_gateway::sqlite_gateway;

/// Returns two ways to one gateway, and a client that lists both.
async fn two_gateways() -> (Client, [Proxy; 2]) {
    let gateway = format!("127.0.0.1:{}", sqlite_gateway(|_| ()).await.port);
    let proxies = [Proxy::start(&gateway).await, Proxy::start(&gateway).await];
    let urls = proxies.each_ref().map(url).join(",");
    (Client::new(&urls).unwrap(), proxies)
}

fn url(proxy: &Proxy) -> String {
    format!("http://{}", proxy.addr())
}

#[tokio::test]
async fn write_without_a_key_goes_to_the_next_gateway_only_if_it_was_not_sent() {
    let (client, [mut first, second]) = two_gateways().await;
    first.refuse(true).await;
    let (a, k, value, options) = (fence("a"), key("k"), text("v"), WriteOptions::default());
    let other = Client::new(&url(&second)).unwrap();
    let token = other.acquire_grant(&a, &once(LONG_TTL)).await.unwrap().token;
    client.put(&a, &token, &k, &value, &options).await.unwrap();
    assert_eq!(client.url(), url(&second));

    first.refuse(false).await;
    let _lost = second.cut_on_request(|bytes| bytes.starts_with(b"PUT"));
    let error = client.put(&a, &token, &k, &value, &options).await.unwrap_err();
    assert!(
        error.is_outcome_unknown() && error.to_string().contains(&url(&second)),
        "{error}"
    );
    assert_eq!(client.url(), url(&first));
}

#[tokio::test]
async fn lease_is_renewed_elsewhere_while_its_gateway_is_silent() {
    let (client, [first, second]) = two_gateways().await;
    // Before the lease: this reads the certificates of the system, and blocks the runtime of the gateway.
    let other = Client::new(&url(&second)).unwrap();
    let lease = client.acquire("a", Duration::from_secs(8)).await.unwrap();
    first.pause();
    eventually(CONDITION_TIMEOUT, async || client.url() == url(&second)).await;
    let rival = AcquireOptions {
        wait: lease.ttl() / 2,
        ..once(LONG_TTL)
    };
    let acquired = lease.run(other.acquire_grant(lease.fence(), &rival)).await;
    assert!(acquired.unwrap().unwrap_err().is_held());
}

#[tokio::test]
async fn read_leaves_a_silent_gateway_when_the_renewals_do() {
    let (client, [first, _second]) = two_gateways().await;
    let lease = client.acquire("a", Duration::from_secs(6)).await.unwrap();
    first.pause();
    let began = Instant::now();
    assert!(lease.read(&key("k")).await.unwrap().is_none());
    // The timeout of the request is 30 seconds.
    assert!(began.elapsed() < Duration::from_secs(20));
}

/// A worker with 70 leases, and two ways to a gateway with TLS.
struct BusyWorker {
    leases: Vec<Lease<Client>>,
    first: Proxy,
    second: Proxy,
    /// How many handshakes have begun on the second way.
    handshakes: Arc<AtomicU64>,
    _gateway: (Process, Program),
}

impl BusyWorker {
    async fn start() -> Self {
        let authority = Authority::new();
        let program = Program::new();
        authority.write_server_certificate(program.folder.path());
        let serve = [
            "serve",
            "--listen=127.0.0.1:0",
            "--tls-certificate=tls.pem",
            "--tls-key=tls.key",
        ];
        let (process, url) = program.serve_at(program.command(&serve)).await;
        let gateway = url.trim_start_matches("https://");
        let (first, second) = (Proxy::start(gateway).await, Proxy::start(gateway).await);
        let handshakes = Arc::new(AtomicU64::new(0));
        let count = handshakes.clone();
        second.observe_requests(move |bytes| {
            let is_client_hello = bytes.starts_with(&[0x16, 3, 1]);
            count.fetch_add(is_client_hello.into(), Ordering::Relaxed);
        });
        let client = Client::builder(&format!("https://{},https://{}", first.addr(), second.addr()))
            .root_certificates(authority.pem())
            .build()
            .unwrap();
        let mut leases = Vec::new();
        for number in 0..70 {
            leases.push(
                client
                    .acquire(format!("tenant:{number}"), LONG_TTL)
                    .await
                    .unwrap(),
            );
        }
        Self {
            leases,
            first,
            second,
            handshakes,
            _gateway: (process, program),
        }
    }

    /// Renews all leases at once. A renewal may first fail on a connection that was cut.
    async fn renew_all(&self) {
        let renew = async |lease: &Lease<Client>| {
            if lease.renew().await.is_err() {
                lease.renew().await.unwrap();
            }
        };
        in_time(join_all(self.leases.iter().map(renew))).await;
    }
}

#[tokio::test]
async fn renewals_open_one_connection_at_a_time_when_their_gateway_dies() {
    let mut worker = BusyWorker::start().await;
    worker.first.refuse(true).await;
    worker.first.cut();
    worker.second.delay(Duration::from_millis(700));
    let handshakes = || worker.handshakes.load(Ordering::Relaxed);
    let began = Instant::now();
    let slow_gateway = async {
        eventually(CONDITION_TIMEOUT, async || handshakes() >= 3).await;
        // A handshake takes over a second, so each of the two pools begins at most one in each second.
        let most = 2 + 2 * began.elapsed().as_secs();
        assert!(handshakes() <= most, "{} handshakes", handshakes());
        let resumed = Instant::now();
        worker.second.delay(Duration::ZERO);
        resumed
    };
    let ((), resumed) = tokio::join!(worker.renew_all(), slow_gateway);
    // The wait for a connection does not shorten a lease. The way there and back does.
    let longest = worker.leases.iter().map(Lease::remaining).max().unwrap();
    assert!(longest + 2 * resumed.elapsed() >= LONG_TTL, "{longest:?}");
}

#[tokio::test]
async fn renewals_get_as_many_connections_as_they_need() {
    let mut worker = BusyWorker::start().await;
    worker.first.refuse(true).await;
    worker.first.cut();
    // A handshake ends with the client's first encrypted data. So each connection opens, and gets no response.
    worker
        .second
        .pause_at_request(|bytes| matches!(bytes, [0x14 | 0x17, 3, 3, ..]));
    let slow_gateway = async {
        eventually(CONDITION_TIMEOUT, async || {
            worker.handshakes.load(Ordering::Relaxed) >= 16
        })
        .await;
        worker.second.resume();
    };
    tokio::join!(worker.renew_all(), slow_gateway);
}
