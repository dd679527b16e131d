//! Waiters that give up their connections: `suspend_waiter`.

use super::*;

/// Returns the advised pause in seconds.
async fn suspend(session: &mut Session, client: u32) -> Option<f64> {
    let nonce = nonce(client);
    let call = format!("select extract(epoch from fencegate.suspend_waiter('f', '{nonce}'))");
    Some(session.value(&call).await?.parse().unwrap())
}

#[tokio::test]
async fn suspended_waiter_holds_up_no_other_and_gets_its_position_back() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let holder = session.acquire("f").await;
    for client in 1..=3 {
        assert_eq!(ask(&mut session, "f", client, true).await, None);
    }
    session.must(KEEP_PLACES).await;
    assert!(suspend(&mut session, 1).await.unwrap() <= 5.0);
    release(&mut session, "f", &holder.expose()).await;
    let second = ask(&mut session, "f", 2, true).await.unwrap();
    release(&mut session, "f", &second).await;
    assert!(ask(&mut session, "f", 1, true).await.is_some());
    assert_eq!(suspend(&mut session, 1).await, None);
}

#[tokio::test]
async fn waiter_for_a_slot_is_suspended() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    for nonce in [1, 2].map(nonce) {
        session
            .must(&format!(
                "select fencegate.acquire_slot('f', 1, '1 h', nonce => '{nonce}')"
            ))
            .await;
    }
    assert!(suspend(&mut session, 2).await.is_some());
}

#[tokio::test]
async fn three_hundred_waiters_behind_a_hanging_holder_return_under_ten_times_a_second() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.acquire("f").await;
    for client in 0..300 {
        ask(&mut session, "f", client, true).await;
    }
    session
        .must(&format!("{KEEP_PLACES}, since = since - interval '1 h'"))
        .await;
    let mut pauses = Vec::new();
    for client in 0..300 {
        pauses.push(suspend(&mut session, client).await.unwrap());
    }
    let returns_per_second: f64 = pauses.iter().map(|pause| pause.recip()).sum();
    assert!((5.0..10.0).contains(&returns_per_second), "{returns_per_second}");
    assert!(pauses[0] <= 5.0 && pauses.iter().all(|pause| *pause < 60.0));
}
