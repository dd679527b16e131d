//! A connection with a long queue is not taken for a silent one.

use futures::future::join_all;
use testkit::{Proxy, Redis};

use super::*;

/// Queues requests for three seconds, and returns whether each was sent exactly once. The proxy serves its
/// connections in turn, so a new one would overtake the queue.
async fn sends_each_request_once(server: &Redis) -> bool {
    const REQUESTS: usize = 200;
    let proxy = Proxy::start(server.endpoint()).await;
    let traffic = proxy.traffic();
    traffic.split(500);
    let locks = locks(&format!("redis://{}", proxy.addr()));
    let bytes_of = async |requests| {
        let before = traffic.bytes();
        join_all((0..requests).map(|_| is_free(&locks, "a"))).await;
        traffic.bytes() - before
    };
    assert!(is_free(&locks, "a").await);
    let expected = bytes_of(1).await * REQUESTS;
    traffic.limit(expected / 3);
    bytes_of(REQUESTS).await == expected
}

#[tokio::test]
async fn queued_requests_are_not_sent_again_on_a_new_connection() {
    let server = Redis::start().await;
    let mut failed_rounds = 0;
    for _ in 0..5 {
        failed_rounds += u32::from(!sends_each_request_once(&server).await);
    }
    // If the machine stalls, the connection really is silent in that round.
    assert!(failed_rounds <= 1, "{failed_rounds} rounds have failed");
}
