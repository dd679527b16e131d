//! At most N holders: `acquire_slot`.

use testkit::{Backend, Session};

use super::{KEEP_PLACES, nonce, release};

/// Asks for one of so many slots of `export`, as the client with this number. Returns the slot and its token.
pub(super) async fn ask(session: &mut Session, slots: u32, client: u32) -> Option<(String, String)> {
    let nonce = nonce(client);
    let request = format!(
        "select fence || ' ' || token
           from fencegate.acquire_slot('export', {slots}, '1 h', nonce => '{nonce}')"
    );
    let answer = session.value(&request).await;
    session.must(KEEP_PLACES).await;
    answer.map(|answer| {
        let (slot, token) = answer.split_once(' ').unwrap();
        (slot.to_owned(), token.to_owned())
    })
}

async fn slot(session: &mut Session, slots: u32, client: u32) -> Option<String> {
    ask(session, slots, client).await.map(|(slot, _)| slot)
}

#[tokio::test]
async fn first_waiter_gets_whichever_slot_is_free_first() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let first = ask(&mut session, 2, 1).await.unwrap();
    let second = ask(&mut session, 2, 2).await.unwrap();
    assert_eq!([&first.0, &second.0], ["export.slot-1", "export.slot-2"]);
    assert_eq!(ask(&mut session, 2, 3).await, None);
    assert_eq!(ask(&mut session, 2, 4).await, None);
    release(&mut session, &second.0, &second.1).await;
    assert_eq!(ask(&mut session, 2, 4).await, None, "a waiter was overtaken");
    assert_eq!(slot(&mut session, 2, 3).await.unwrap(), second.0);
    assert_eq!(ask(&mut session, 2, 1).await, Some(first), "a repeated request");
}

#[tokio::test]
async fn repeated_request_gets_no_second_slot() {
    let backend = Backend::postgres().await;
    let (mut first, mut again, mut observer) = (
        backend.session().await,
        backend.session().await,
        backend.session().await,
    );
    first.must("begin").await;
    let granted = ask(&mut first, 3, 1).await;
    let pid = again.pid;
    let (repeated, ()) = tokio::join!(ask(&mut again, 3, 1), async {
        observer.until_blocked(pid).await;
        first.must("commit").await;
    });
    assert_eq!(repeated, granted);
    // Also if a lower slot has become free since.
    let second = ask(&mut first, 3, 2).await;
    first
        .must("select fencegate.force_release('export.slot-1')")
        .await;
    assert_eq!(ask(&mut first, 3, 2).await, second, "a request got two slots");
}

#[tokio::test]
async fn clients_that_come_together_fill_every_slot_once() {
    let backend = Backend::postgres().await;
    let clients = (0..12).map(|_| async {
        let request = "select fence from fencegate.acquire_slot('export', 3, '1 h', waits => false)";
        backend.session().await.value(request).await
    });
    let mut slots: Vec<_> = futures::future::join_all(clients)
        .await
        .into_iter()
        .flatten()
        .collect();
    slots.sort();
    assert_eq!(slots, ["export.slot-1", "export.slot-2", "export.slot-3"]);
}

#[tokio::test]
async fn holder_that_lost_its_slot_is_refused_and_the_others_go_on() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let slow = ask(&mut session, 3, 1).await.unwrap();
    let other = ask(&mut session, 3, 2).await.unwrap();
    session.expire("export.slot-1").await;
    let unused = slot(&mut session, 3, 3).await.unwrap();
    assert_eq!(unused, "export.slot-3", "a free slot comes before an expired one");
    assert_eq!(slot(&mut session, 3, 4).await.unwrap(), slow.0);
    for ((slot, token), expected) in [(slow, Err("ZF001".into())), (other, Ok(true))] {
        assert_eq!(session.enter(&slot, &token.parse().unwrap()).await, expected);
    }
}

#[tokio::test]
async fn waiter_with_a_small_limit_keeps_no_other_from_a_higher_slot() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    ask(&mut session, 1, 1).await.unwrap();
    assert_eq!(ask(&mut session, 1, 2).await, None);
    let higher = slot(&mut session, 2, 3).await;
    assert_eq!(
        higher.as_deref(),
        Some("export.slot-2"),
        "a free slot stays unused"
    );
    assert_eq!(ask(&mut session, 2, 4).await, None);
}
