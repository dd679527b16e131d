use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use testkit::{
    Proxy, eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Long enough for an echo to come back if nothing holds it up.
const SHORT_SILENCE: Duration = Duration::from_millis(200);

/// Connections and bytes that have reached the server.
#[derive(Default)]
struct ReceivedTraffic {
    connections: AtomicUsize,
    bytes: AtomicUsize,
}

impl ReceivedTraffic {
    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::SeqCst)
    }
}

/// Sends back what it gets.
async fn echo() -> (String, Arc<ReceivedTraffic>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let received = Arc::new(ReceivedTraffic::default());
    let counter = received.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            counter.connections.fetch_add(1, Ordering::SeqCst);
            let counter = counter.clone();
            tokio::spawn(async move {
                let mut chunk = [0; 1024];
                while let Ok(length @ 1..) = stream.read(&mut chunk).await {
                    counter.bytes.fetch_add(length, Ordering::SeqCst);
                    stream.write_all(&chunk[..length]).await.unwrap();
                }
            });
        }
    });
    (address, received)
}

async fn connect(proxy: &Proxy) -> TcpStream {
    TcpStream::connect(proxy.addr()).await.unwrap()
}

async fn assert_no_echo(stream: &mut TcpStream, text: &str) {
    stream.write_all(text.as_bytes()).await.unwrap();
    tokio::time::timeout(SHORT_SILENCE, hear(stream, text))
        .await
        .unwrap_err();
}

async fn exchange(stream: &mut TcpStream, text: &str) -> std::io::Result<()> {
    stream.write_all(text.as_bytes()).await?;
    hear(stream, text).await
}

async fn hear(stream: &mut TcpStream, text: &str) -> std::io::Result<()> {
    let mut answer = vec![0; text.len()];
    in_time(stream.read_exact(&mut answer)).await?;
    assert_eq!(answer, text.as_bytes());
    Ok(())
}

#[tokio::test]
async fn data_and_its_end_are_forwarded() {
    let (address, _) = echo().await;
    let proxy = Proxy::start(address).await;
    let mut stream = connect(&proxy).await;
    exchange(&mut stream, "hello").await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0);
}

#[tokio::test]
async fn cut_resets_open_connections_only() {
    let (address, _) = echo().await;
    let proxy = Proxy::start(address).await;
    let mut stream = connect(&proxy).await;
    exchange(&mut stream, "hello").await.unwrap();
    proxy.cut();
    let error = stream.read(&mut [0; 8]).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    exchange(&mut connect(&proxy).await, "again").await.unwrap();
}

#[tokio::test]
async fn refusal_affects_new_connections_only() {
    let (address, _) = echo().await;
    let mut proxy = Proxy::start(address).await;
    let mut stream = connect(&proxy).await;
    exchange(&mut stream, "hello").await.unwrap();
    proxy.refuse(true).await;
    let error = TcpStream::connect(proxy.addr()).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    exchange(&mut stream, "still").await.unwrap();
    proxy.refuse(false).await;
    exchange(&mut connect(&proxy).await, "again").await.unwrap();
}

#[tokio::test]
async fn pause_holds_data_back_and_loses_none() {
    let (address, received) = echo().await;
    let proxy = Proxy::start(address).await;
    let mut stream = connect(&proxy).await;
    exchange(&mut stream, "hello").await.unwrap();

    proxy.pause();
    assert_no_echo(&mut stream, "one").await;
    assert_eq!(received.bytes(), 5);
    let mut newcomer = connect(&proxy).await;
    assert_no_echo(&mut newcomer, "two").await;
    assert_eq!(received.connections(), 1);

    proxy.resume();
    hear(&mut stream, "one").await.unwrap();
    hear(&mut newcomer, "two").await.unwrap();
}

#[tokio::test]
async fn server_acts_while_its_replies_are_held_back() {
    let (address, received) = echo().await;
    let proxy = Proxy::start(address).await;
    let mut stream = connect(&proxy).await;
    exchange(&mut stream, "hello").await.unwrap();
    proxy.pause_replies();
    assert_no_echo(&mut stream, "one").await;
    eventually(CONDITION_TIMEOUT, async || received.bytes() == 8).await;
    proxy.resume();
    hear(&mut stream, "one").await.unwrap();
}

#[tokio::test]
async fn cut_on_request_drops_only_the_reply() {
    let (address, received) = echo().await;
    let proxy = Proxy::start(address).await;
    let mut bystander = connect(&proxy).await;
    let mut stream = connect(&proxy).await;
    let happened = proxy.cut_on_request(|chunk| chunk.starts_with(b"commit"));
    exchange(&mut stream, "begin").await.unwrap();
    stream.write_all(b"commit").await.unwrap();
    let error = stream.read(&mut [0; 8]).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    happened.await.unwrap();
    assert_eq!(received.bytes(), 11);
    // Only one connection is cut, and only once.
    exchange(&mut bystander, "commit").await.unwrap();
}

#[tokio::test]
#[should_panic(expected = "did not fire")]
async fn cut_that_does_not_fire_fails_the_test() {
    let proxy = Proxy::start(echo().await.0).await;
    drop(proxy.cut_on_request(|chunk| chunk == b"commit"));
    // A later fault that fires does not hide the first one.
    drop(proxy.cut_on_request(|chunk| chunk == b"begin"));
    exchange(&mut connect(&proxy).await, "begin").await.unwrap_err();
}

#[tokio::test]
#[should_panic(expected = "did not fire")]
async fn pause_that_does_not_fire_fails_the_test() {
    let proxy = Proxy::start(echo().await.0).await;
    proxy.pause_at_request(|chunk| chunk == b"commit");
    exchange(&mut connect(&proxy).await, "begin").await.unwrap();
}

#[tokio::test]
async fn delay_applies_in_both_directions() {
    let (address, _) = echo().await;
    let proxy = Proxy::start(address).await;
    let mut stream = connect(&proxy).await;
    proxy.delay(Duration::from_millis(50));
    let start = Instant::now();
    exchange(&mut stream, "hello").await.unwrap();
    assert!(start.elapsed() >= Duration::from_millis(100));
}

#[tokio::test]
async fn dropped_proxy_closes_all_connections() {
    let (address, _) = echo().await;
    let proxy = Proxy::start(address).await;
    let mut stream = connect(&proxy).await;
    exchange(&mut stream, "hello").await.unwrap();
    let address = proxy.addr();
    drop(proxy);
    stream.read(&mut [0; 8]).await.unwrap_err();
    eventually(CONDITION_TIMEOUT, async || {
        TcpStream::connect(address).await.is_err()
    })
    .await;
}
