//! A process that renews the lock of another process adopts its znode.

use futures::future::join_all;
use testkit::LockCalls;

use super::{lost_responses::creates, *};

const SHORT_TTL: Duration = Duration::from_secs(4);

/// Connects a process, so that no lock expires while it does.
async fn connected(locks: Locks) -> Locks {
    locks.status(&fence()).await.unwrap();
    release(&locks, &acquire(&locks, waiting(SHORT_TTL)).await.unwrap()).await;
    locks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_adoptions_keep_the_number_and_the_position() {
    let ensemble = Ensemble::start().await;
    let processes = [ensemble.process().await, ensemble.process().await];
    let session = ensemble.session().await;
    let held = acquire(&processes[0], once(LONG_TTL)).await.unwrap();
    let waiter = spawn_acquire(&ensemble.process().await, waiting(LONG_TTL));
    queue_has(&session, 2).await;
    for _ in 0..10 {
        let renewals = processes.iter().cycle().take(4);
        for renewed in join_all(renewals.map(|locks| renew(locks, &held))).await {
            renewed.unwrap();
        }
    }
    let status = service(&processes[0]).lock_status(&fence()).await.unwrap();
    let holder = status.holder.unwrap();
    assert_eq!(holder.number, Some(held.token.number()));
    assert_eq!(holder.label, "worker-7");
    assert_eq!(status.waiting, Some(1));
    assert!(!waiter.is_finished());

    renew(&processes[1], &held).await.unwrap();
    release(&processes[0], &held).await;
    queue_has(&session, 1).await;
    assert!(waiter.await.unwrap().unwrap().token.number() > held.token.number());
}

#[tokio::test]
async fn lock_expires_at_the_deadline_of_its_last_renewal_only() {
    let ensemble = Ensemble::start().await;
    let former = connected(ensemble.process().await).await;
    let adopter = connected(ensemble.process().await).await;
    let held = acquire(&former, once(SHORT_TTL)).await.unwrap();
    let waiter = spawn_acquire(&former, waiting(LONG_TTL));
    let mut term = held.term;
    while !(held.term.deadline + SHORT_TTL / 4).has_passed() {
        term = adopter.renew(&held.fence, &held.token).await.unwrap();
        tokio::time::sleep(SHORT_TTL / 20).await;
    }
    waiter.await.unwrap().unwrap();
    assert!(
        term.deadline.has_passed(),
        "two clients believe that they hold the fence"
    );
    for locks in [&former, &adopter] {
        assert!(matches!(renew(locks, &held).await, Err(Error::LeaseLost)));
    }
}

#[tokio::test]
async fn lock_expires_if_the_response_to_its_adoption_is_lost() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let adopter = connected(ensemble.process_at(proxy.addr()).await).await;
    let held = acquire(&ensemble.process().await, once(SHORT_TTL)).await.unwrap();
    let lost = proxy.cut_on_request(creates);
    let error = adopter.renew(&held.fence, &held.token).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    lost.await.unwrap();
    queue_has(&ensemble.session().await, 0).await;
}

#[tokio::test]
async fn release_during_an_adoption_leaves_no_znode() {
    let ensemble = Ensemble::start().await;
    let former = connected(ensemble.process().await).await;
    let adopter = connected(ensemble.process().await).await;
    let session = ensemble.session().await;
    for _ in 0..10 {
        let held = acquire(&former, once(LONG_TTL)).await.unwrap();
        let adoptions =
            async { while renew(&adopter, &held).await.is_ok() && renew(&former, &held).await.is_ok() {} };
        tokio::join!(adoptions, release(&former, &held));
        let names = session.list_children(QUEUE_PATH).await.unwrap_or_default();
        assert!(names.is_empty(), "{names:?}");
    }
}

/// The client has given up on the adoption, and has renewed in the former process again.
#[tokio::test]
async fn delayed_adoption_does_not_shorten_a_later_renewal() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.server.endpoint()).await;
    let adopter = connected(ensemble.process_at(proxy.addr()).await).await;
    let former = connected(ensemble.process().await).await;
    let held = acquire(&former, once(SHORT_TTL)).await.unwrap();
    proxy.pause_at_request(creates);
    let delay = futures::future::join(tokio::time::sleep(SHORT_TTL / 4), proxy.until_faults_fired());
    tokio::select! {
        _ = adopter.renew(&held.fence, &held.token) => panic!("the adoption was not delayed"),
        _ = delay => {}
    }
    let term = former.renew(&held.fence, &held.token).await.unwrap();
    proxy.resume();
    acquire(&former, waiting(LONG_TTL)).await.unwrap();
    assert!(term.deadline.has_passed(), "the lock has ended early");
}
