//! Lost answers, and callers that go away.

use super::*;

/// Returns whether a client's packet creates the znode of a lock.
pub(super) fn creates(packet: &[u8]) -> bool {
    packet.windows(15).any(|window| window == b"fencegate_owner")
}

/// Returns whether a client's packet deletes a znode: the number of the operation is 2.
fn deletes(packet: &[u8]) -> bool {
    packet
        .get(8..12)
        .is_some_and(|operation| operation == 2i32.to_be_bytes())
}

#[tokio::test]
async fn lost_answer_to_the_creation_leaves_one_znode() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let (locks, session) = (ensemble.process_at(proxy.addr()).await, ensemble.session().await);
    create_queue(&session).await;
    for options in [once(LONG_TTL), waiting(LONG_TTL)] {
        let lost = proxy.cut_on_request(creates);
        let grant = acquire(&locks, options).await.unwrap();
        lost.await.unwrap();
        let names = session.list_children(QUEUE_PATH).await.unwrap();
        let [name] = &names[..] else { panic!("{names:?}") };
        let znode = session
            .check_stat(&format!("{QUEUE_PATH}/{name}"))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(grant.token.number(), znode.czxid);
        release(&locks, &grant).await;
        queue_has(&session, 0).await;
    }
}

#[tokio::test]
async fn caller_that_goes_away_leaves_no_znode() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let (locks, session) = (ensemble.process_at(proxy.addr()).await, ensemble.session().await);
    create_queue(&session).await;
    // The client connects.
    release(&locks, &acquire(&locks, once(LONG_TTL)).await.unwrap()).await;
    let give_up = async || {
        let acquired =
            tokio::time::timeout(Duration::from_millis(300), acquire(&locks, waiting(LONG_TTL))).await;
        assert!(acquired.is_err());
    };

    // The server creates the znode, and its answer does not arrive.
    proxy.pause_replies();
    give_up().await;
    queue_has(&session, 1).await;
    proxy.resume();
    queue_has(&session, 0).await;

    // The answer is lost, and the caller goes away while the client reconnects.
    let lost = proxy.cut_on_request(creates);
    let acquisition = spawn_acquire(&locks, waiting(LONG_TTL));
    lost.await.unwrap();
    acquisition.abort();
    queue_has(&session, 0).await;

    // The request does not arrive before the caller has gone away.
    proxy.pause();
    give_up().await;
    proxy.resume();
    let grant = acquire(&locks, waiting(LONG_TTL)).await.unwrap();
    release(&locks, &grant).await;
    queue_has(&session, 0).await;
}

#[tokio::test]
async fn lost_answer_to_the_release_still_frees_the_fence() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let (locks, other) = (ensemble.process_at(proxy.addr()).await, ensemble.process().await);
    let grant = acquire(&locks, once(LONG_TTL)).await.unwrap();
    let lost = proxy.cut_on_request(deletes);
    release(&locks, &grant).await;
    lost.await.unwrap();
    let next = acquire(&other, once(LONG_TTL)).await.unwrap();
    // Another release does not affect the next holder.
    release(&locks, &grant).await;
    renew(&other, &next).await.unwrap();
}
