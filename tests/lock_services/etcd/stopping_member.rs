//! A member that stops gracefully costs no request.

use testkit::{Etcd, LockCalls, Proxy};

use super::{connect, keys, once, plain_client};

/// The HTTP/2 frame with which a server closes a connection: no error, and no stream was processed.
const GOAWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// A real member sends the frame when it stops, but only a request that crosses it on the network fails.
#[tokio::test]
async fn request_that_crosses_a_goaway_is_retried() {
    let server = Etcd::builder().quick().start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let (locks, request) = (connect(proxy.addr()).await, once());
    locks.acquire_lock(&request).await.unwrap();

    let has_key = |data: &[u8]| data.windows(8).any(|part| part == b"locks/f/");
    let replaced = proxy.replace_reply(has_key, GOAWAY.to_vec());
    locks.release_lock(&request.fence, &request.owner).await.unwrap();
    replaced.await.unwrap();
    assert!(keys(&mut plain_client(&server).await).await.is_empty());
}
