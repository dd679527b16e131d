//! A connection with a long queue is not taken for a silent one.

use futures::future::join_all;

use super::*;
use crate::support::{Proxy, Redis};

/// The proxy serves its connections in turn, so a new one would overtake the queue.
#[tokio::test]
async fn queued_requests_are_not_sent_again_on_a_new_connection() {
    const REQUESTS: usize = 4000;
    let server = Redis::start().await;
    let proxy = Proxy::start(server.endpoint()).await;
    let locks = locks(&format!("redis://{}", proxy.addr()));
    let traffic = proxy.traffic();
    let bytes_of = async |requests| {
        let before = traffic.bytes();
        join_all((0..requests).map(|_| is_free(&locks, "a"))).await;
        traffic.bytes() - before
    };
    assert!(is_free(&locks, "a").await);
    let mut extra_bytes = Vec::new();
    for _ in 0..4 {
        let expected = bytes_of(1).await * REQUESTS;
        traffic.limit(expected / 4);
        extra_bytes.push(bytes_of(REQUESTS).await.abs_diff(expected));
    }
    // If the machine stalls, the connection really is silent in that round.
    let resent_rounds = extra_bytes.iter().filter(|&&bytes| bytes > 0).count();
    assert!(resent_rounds <= 1, "{extra_bytes:?}");
}
