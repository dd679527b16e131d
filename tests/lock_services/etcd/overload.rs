//! A member that refuses requests or loses leases, because it is overloaded.

use std::sync::Arc;

use http::Response;
use regex::Regex;
use testkit::{Etcd, LockCalls, Proxy, eventually::in_time};
use tokio::net::TcpListener;

use super::{connect, keys, once, plain_client};

#[tokio::test]
async fn refused_request_is_repeated() {
    let etcd = Etcd::builder().quick().start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut proxy = Proxy::start(listener.local_addr().unwrap()).await;
    let address = proxy.addr();
    let refuse_first_connection = async {
        // A real server is overloaded only while it has thousands of requests to apply.
        let (stream, _) = listener.accept().await.unwrap();
        proxy.lead_new_connections_to(etcd.endpoint()).await;
        let mut requests = h2::server::handshake(stream).await.unwrap();
        let mut refused = 0;
        while let Some(Ok((_, mut respond))) = requests.accept().await {
            let refusal = Response::builder()
                .header("content-type", "application/grpc")
                .header("grpc-status", "8")
                .header("grpc-message", "etcdserver: too many requests");
            respond.send_response(refusal.body(()).unwrap(), true).unwrap();
            requests.graceful_shutdown();
            refused += 1;
        }
        refused
    };
    let acquire = async { connect(address).await.acquire_lock(&once()).await.unwrap() };
    let (refused, _) = tokio::join!(refuse_first_connection, acquire);
    assert!(refused > 0);
}

#[tokio::test]
async fn acquisition_gives_up_if_each_lease_ends_before_its_key_arrives() {
    let etcd = Arc::new(Etcd::builder().quick().start().await);
    let proxy = Proxy::start(etcd.endpoint()).await;
    let server = etcd.clone();
    let key = Regex::new("locks/f/(?<lease>[0-9a-f]+)").unwrap();
    proxy.observe_requests(move |request| {
        if let Some(found) = key.captures(&String::from_utf8_lossy(request)) {
            server.control(&["lease", "revoke", &found["lease"]]);
        }
    });
    let locks = connect(proxy.addr()).await;
    let error = in_time(locks.acquire_lock(&once())).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    assert!(keys(&mut plain_client(&etcd).await).await.is_empty());
}
