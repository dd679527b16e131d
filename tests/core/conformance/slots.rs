//! At most N holders.

use std::{collections::BTreeSet, time::Duration};

use fencegate::{
    AcquireOptions, Error, Nonce,
    internal::{lease::LeaseKind, lock::RequestTimeout},
};
use futures::future::join_all;
use testkit::backend::name;

use super::TwoClients;

pub async fn slots_admit_their_number_of_holders(f: &TwoClients) {
    let (export, ttl) = (name("export"), Duration::from_secs(20));
    let once = || AcquireOptions { ttl, ..f.once() };
    // At the same moment and without waiting: none of them may be turned away while a slot is free.
    let nonces = [(); 3].map(|()| Nonce::random());
    let with_nonce = |nonce: &Nonce| AcquireOptions {
        nonce: Some(nonce.clone()),
        ..once()
    };
    let grants = join_all(nonces.iter().map(|nonce| {
        f.one.acquire_grant_as(
            &export,
            LeaseKind::Slot(3),
            with_nonce(nonce),
            RequestTimeout::DEFAULT,
        )
    }));
    let grants: Vec<_> = grants
        .await
        .into_iter()
        .map(|grant| grant.unwrap().unwrap())
        .collect();
    let slots: BTreeSet<_> = grants.iter().map(|grant| grant.fence.as_str()).collect();
    assert_eq!(
        slots,
        BTreeSet::from(["export.slot-1", "export.slot-2", "export.slot-3"])
    );
    let refused = f.other.acquire_slot("export", 3, once()).await;
    assert!(matches!(refused, Err(Error::Held { .. })), "{refused:?}");

    // A waiter gets whichever slot is free first. Its last holder is refused, and the others go on.
    let in_slot = |slot| grants.iter().position(|grant| grant.fence == name(slot)).unwrap();
    let (second, third) = (
        &grants[in_slot("export.slot-2")],
        &grants[in_slot("export.slot-3")],
    );
    let waiter = f
        .other
        .acquire_slot("export", 3, AcquireOptions { ttl, ..f.waiting() });
    let (next, released) = tokio::join!(waiter, f.one.release(&second.fence, &second.token));
    let next = next.unwrap();
    assert!(released.unwrap());
    assert_eq!(next.fence(), &second.fence);
    f.backend.assert_stale("export.slot-2", &second.token, "k").await;
    f.backend
        .put("export.slot-3", &third.token, "k", "x")
        .await
        .unwrap();

    // A repeated request gets its own slot, although one before it is free.
    next.release().await.unwrap();
    let options = with_nonce(&nonces[in_slot("export.slot-3")]);
    let repeated = f
        .one
        .acquire_grant_as(&export, LeaseKind::Slot(3), options, RequestTimeout::DEFAULT)
        .await
        .unwrap()
        .unwrap();
    assert_eq!((&repeated.fence, &repeated.token), (&third.fence, &third.token));

    let error = f.one.acquire_slot("export", 0, once()).await.unwrap_err();
    assert_eq!(error.to_string(), "limit must be from 1 to 1000, not 0");
}
