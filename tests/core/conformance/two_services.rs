//! A fence is one lock, whether the database grants the lease or another lock service.

use fencegate::{AcquireOptions, Error, Locks, connect, internal::runtime::clock::Moment};
use testkit::{
    backend::name, eventually, eventually::CONDITION_TIMEOUT, postgres::with_long_connect_timeout,
};

use super::{TwoClients, acquire, assert_held};

pub async fn lease_of_the_database_keeps_the_service_waiting(f: &TwoClients) {
    let database = connect(&with_long_connect_timeout(&f.backend.url), None)
        .await
        .unwrap();
    // A client of a gateway may renew through one that has another lock service.
    excludes(f, &database, &f.one, &f.other).await;
}

pub async fn lease_of_the_service_keeps_the_database_waiting(f: &TwoClients) {
    let database = connect(&with_long_connect_timeout(&f.backend.url), None)
        .await
        .unwrap();
    excludes(f, &f.one, &f.other, &database).await;
}

/// The waiter gets the fence only after the holder has stopped renewing, and its lease is over.
async fn excludes(f: &TwoClients, holder: &Locks, renewer: &Locks, waiter: &Locks) {
    let (fence, ttl) = (name("f"), f.ttl.max(std::time::Duration::from_secs(2)));
    let held = acquire(holder, "f", f.once()).await;
    let options = || AcquireOptions {
        label: "waiter".into(),
        ..f.waiting()
    };
    assert_held(
        waiter,
        "f",
        AcquireOptions {
            label: "waiter".into(),
            ..f.once()
        },
    )
    .await;
    for locks in [holder, waiter] {
        assert_eq!(
            locks.status(&fence).await.unwrap().holder.unwrap().label,
            "worker-7"
        );
        let mut list = locks.fences().fences("", "", 10).await.unwrap();
        locks.update_locks(&mut list).await;
        assert_eq!((list[0].is_held, list[0].label.as_str()), (true, "worker-7"));
    }
    renewer.renew(&fence, &held.token).await.unwrap();
    holder.release(&fence, &held.token).await.unwrap();

    // Only now a lease that can expire: all clients have their connections.
    let held = acquire(holder, "f", AcquireOptions { ttl, ..f.waiting() }).await;
    let renew_past_the_first_ttl = async {
        let (mut term, end) = (held.term, Moment::now() + ttl / 2);
        while !end.has_passed() {
            tokio::time::sleep(ttl / 4).await;
            term = renewer.renew(&fence, &held.token).await.unwrap();
        }
        term
    };
    let wait = async { (acquire(waiter, "f", options()).await, Moment::now()) };
    let (last_term, (next, granted)) = tokio::join!(renew_past_the_first_ttl, wait);
    assert!(
        granted >= last_term.deadline,
        "the fence was given away during a lease"
    );
    assert!(next.token.number() > held.token.number());
    f.backend.assert_stale("f", &held.token, "k").await;
    assert_eq!(f.backend.text("f", "k").await, None);
    // The lock may outlive the row. Then a renewal succeeds unless the database refuses it within 250 ms.
    eventually(CONDITION_TIMEOUT, async || {
        matches!(renewer.renew(&fence, &held.token).await, Err(Error::LeaseLost))
    })
    .await;

    // A release frees the fence for the other service, too.
    waiter.release(&fence, &next.token).await.unwrap();
    acquire(holder, "f", f.waiting()).await;
}
