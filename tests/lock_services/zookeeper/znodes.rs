//! Znodes: names, data and access.

use fencegate::internal::lock::RequestTimeout;

use super::*;

#[tokio::test]
async fn number_is_the_czxid_also_after_the_queue_was_deleted() {
    let ensemble = Ensemble::start().await;
    let (locks, session) = (ensemble.process().await, ensemble.session().await);
    let mut last = 0;
    for _ in 0..3 {
        let grant = acquire(&locks, once(LONG_TTL)).await.unwrap();
        let name = session.list_children(QUEUE_PATH).await.unwrap().pop().unwrap();
        let znode = session
            .check_stat(&format!("{QUEUE_PATH}/{name}"))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(grant.token.number(), znode.czxid);
        assert!(
            name.starts_with("_c_") && name[39..].starts_with("-lock-"),
            "{name}"
        );
        assert!(znode.czxid > last);
        last = znode.czxid;
        release(&locks, &grant).await;
        // The sequences in the names start again.
        let _ = session.delete(QUEUE_PATH, None).await;
    }
}

#[tokio::test]
async fn unused_queue_is_deleted_and_created_again() {
    let ensemble = Ensemble::start().await;
    let (locks, session) = (ensemble.process().await, ensemble.session().await);
    for _ in 0..2 {
        let grant = acquire(&locks, once(LONG_TTL)).await.unwrap();
        release(&locks, &grant).await;
        eventually(CONDITION_TIMEOUT, async || {
            session.check_stat(QUEUE_PATH).await.unwrap().is_none()
        })
        .await;
    }
}

#[tokio::test]
async fn only_the_holder_of_an_external_lock_is_confirmed() {
    let ensemble = Ensemble::start().await;
    let (locks, session) = (ensemble.process().await, ensemble.session().await);
    let is_external = async |number| {
        service(&locks)
            .is_external_lock(&fence(), number, RequestTimeout::DEFAULT)
            .await
            .unwrap()
    };
    assert!(!is_external(1).await, "there is no lock");

    let (first, first_czxid) = create_external_lock(&session).await;
    let (_, second_czxid) = create_external_lock(&session).await;
    assert!(is_external(first_czxid).await);
    assert!(!is_external(first_czxid + 1).await, "no lock has this number");
    assert!(!is_external(second_czxid).await, "it waits");
    let LockStatus { holder, waiting } = locks.status(&fence()).await.unwrap();
    let holder = holder.unwrap();
    assert_eq!(
        (holder.number, holder.is_external, waiting),
        (Some(first_czxid), true, Some(1))
    );
    assert!(matches!(
        locks.force_release(&fence(), None).await,
        Err(Error::ExternalLock(_))
    ));

    session.delete(&first, None).await.unwrap();
    assert!(!is_external(first_czxid).await, "it was released");
    assert!(is_external(second_czxid).await);
    drop(session);

    let grant = acquire(&locks, super::waiting(LONG_TTL)).await.unwrap();
    assert!(!is_external(grant.token.number()).await, "fencegate acquired it");
}

#[tokio::test]
async fn locks_of_a_login_are_closed_to_other_clients() {
    let ensemble = Ensemble::start().await;
    let at = |login: &str| format!("{login}@{}", ensemble.server.endpoint());
    let (one, other) = (
        ensemble.process_at(at("app:p%40ss")).await,
        ensemble.process_at(at("app:p%40ss")).await,
    );
    let grant = acquire(&one, once(LONG_TTL)).await.unwrap();
    assert!(matches!(
        acquire(&other, once(LONG_TTL)).await,
        Err(Error::Held { .. })
    ));
    for locks in [
        ensemble.process().await,
        ensemble.process_at(at("app:wrong")).await,
    ] {
        let error = acquire(&locks, once(LONG_TTL)).await.unwrap_err().to_string();
        assert!(error.contains("login") && !error.contains("wrong"), "{error}");
    }
    let session = ensemble.session().await;
    assert!(session.list_children(QUEUE_PATH).await.is_err());
    release(&other, &grant).await;
    acquire(&other, once(LONG_TTL)).await.unwrap();
}

#[tokio::test]
async fn logins_share_the_znodes_above_their_prefixes_and_nothing_else() {
    let ensemble = Ensemble::start().await;
    let at =
        |login: &str, prefix: &str| format!("{login}:p@{}/apps/locks/{prefix}", ensemble.server.endpoint());
    let mut holders = Vec::new();
    for team in ["shop", "billing"] {
        let locks = ensemble.process_at(at(team, team)).await;
        acquire(&locks, once(LONG_TTL)).await.unwrap();
        holders.push(locks);
    }
    let neighbour = ensemble.process_at(at("billing", "shop")).await;
    let refused = neighbour
        .acquire_grant(&"other".parse().unwrap(), once(LONG_TTL))
        .await;
    assert!(refused.unwrap_err().to_string().contains("login"));
    let deleted = ensemble.session().await.delete("/apps/locks/shop", None).await;
    assert_eq!(deleted, Err(zookeeper_client::Error::NoAuth));
}
