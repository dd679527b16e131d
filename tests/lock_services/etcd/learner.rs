//! A learner, as each new member is at first, hinders no client. Its refusal has another code since etcd 3.5.

use testkit::LockCalls;

use super::*;

#[tokio::test]
async fn learner_in_the_url_is_passed_over() {
    let voter = Etcd::start().await;
    let learner = voter.add_learner().await;
    let endpoints = format!("{},{}", voter.endpoint(), learner.endpoint());
    let locks = connect(&endpoints).await;
    eventually(CONDITION_TIMEOUT, async || {
        let servers = locks.servers().await;
        servers[1]
            .facts
            .as_ref()
            .is_ok_and(|facts| facts.setting("leader") == Some("true"))
    })
    .await;
    let servers = locks.servers().await;
    assert_eq!(servers[0].facts.as_ref().unwrap().setting("members"), Some("1"));

    // Each client begins with a random member.
    for _ in 0..12 {
        let request = once();
        connect(&endpoints).await.acquire_lock(&request).await.unwrap();
        let (fence, owner) = (&request.fence, &request.owner);
        connect(&endpoints).await.renew_lock(fence, owner).await.unwrap();
        assert!(
            connect(&endpoints)
                .await
                .release_lock(fence, owner)
                .await
                .unwrap()
        );
    }
}
