//! A release wakes the first waiter, and the pauses of waiters follow the pace of the queue.

use sha2::{Digest, Sha256};
use sqlx::postgres::PgListener;
use testkit::{Backend, Postgres, Session};

use super::{KEEP_PLACES, ask, nonce, release, slots};
use crate::database::durability::require_standby;

async fn listen(backend: &Backend) -> PgListener {
    let mut listener = PgListener::connect(&backend.url).await.unwrap();
    listener.listen("fencegate").await.unwrap();
    listener
}

/// Returns the clients that were woken since the last call. They compute their keys like this.
async fn woken(listener: &mut PgListener, session: &mut Session) -> Vec<u32> {
    // Notifications arrive in the order of their commits.
    session.must("notify fencegate, 'end'").await;
    let mut clients = Vec::new();
    loop {
        let notification = listener.recv().await.unwrap();
        let is_woken =
            |client: &u32| hex::encode(&Sha256::digest(nonce(*client))[..8]) == notification.payload();
        match notification.payload() {
            "end" => return clients,
            _ => clients.push((1..10).find(is_woken).expect("the key of a client")),
        }
    }
}

#[tokio::test]
async fn every_release_wakes_the_first_waiter_only() {
    let backend = Backend::postgres().await;
    let (mut session, mut listener) = (backend.session().await, listen(&backend).await);
    for end in [
        "release('f', '{token}')",
        "release('f', '{token}', exit_code => 0)",
        "force_release('f')",
        "replace_tokens('{f}', '{{token}}', null, null, null, null, null, null)",
    ] {
        for (waiters, expected) in [(vec![], vec![]), (vec![3, 2], vec![3])] {
            session.must("delete from fencegate.waiter").await;
            let token = session.acquire("f").await.expose();
            // It has given up.
            assert_eq!(ask(&mut session, "f", 1, true).await, None);
            for waiter in waiters {
                assert_eq!(ask(&mut session, "f", waiter, true).await, None);
            }
            let gone = format!(
                "update fencegate.waiter set expires_at = now() where nonce = fencegate.waiter_id('{}')",
                nonce(1)
            );
            session.must(&format!("{KEEP_PLACES}; {gone}")).await;
            session
                .must(&format!("select fencegate.{}", end.replace("{token}", &token)))
                .await;
            assert_eq!(
                woken(&mut listener, &mut session).await,
                expected,
                "woken by {end}"
            );
        }
    }
}

#[tokio::test]
async fn two_free_slots_wake_two_waiters() {
    let backend = Backend::postgres().await;
    let (mut session, mut listener) = (backend.session().await, listen(&backend).await);
    let mut held = Vec::new();
    for client in 1..=4 {
        held.extend(slots::ask(&mut session, 2, client).await);
    }
    for (slot, token) in held {
        release(&mut session, &slot, &token).await;
    }
    assert_eq!(woken(&mut listener, &mut session).await, [3, 3]);
    slots::ask(&mut session, 2, 3).await.unwrap();
    assert_eq!(woken(&mut listener, &mut session).await, [4]);
}

/// Acquires a fence, and lets a client wait for it.
async fn contested(session: &mut Session, fence: &str) -> String {
    let token = session.acquire(fence).await.expose();
    assert_eq!(ask(session, fence, 1, true).await, None);
    session.must(KEEP_PLACES).await;
    token
}

#[tokio::test]
async fn releases_with_waiters_wait_for_a_standby_side_by_side() {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    let mut holders = Vec::new();
    for fence in ["a", "b", "c"] {
        let token = contested(&mut admin, fence).await;
        holders.push((fence, token));
    }
    require_standby(&mut admin, &backend.url).await;
    for (fence, token) in holders {
        let mut session = backend.session().await;
        tokio::spawn(async move {
            session
                .run(&format!("select fencegate.release('{fence}', '{token}')"))
                .await
        });
    }
    admin
        .until("select count(*) = 3 from pg_stat_activity where wait_event = 'SyncRep'")
        .await;
}

#[tokio::test]
async fn release_succeeds_while_the_queue_of_notifications_is_full() {
    let mut server = Postgres::start().await;
    let version = Session::open(&server.url())
        .await
        .text("show server_version_num")
        .await;
    // Before PostgreSQL 17 the queue has 8 GB, so there it only says that it is full.
    let fill = if version.as_str() >= "170000" {
        server.set("max_notify_queue_pages", 64);
        server.restart().await;
        "do $$ begin for n in 1..1000 loop perform pg_notify('c', repeat('x', 500)); commit; end loop;
         end $$"
    } else {
        "alter function pg_notification_queue_usage rename to true_queue_usage;
         create function pg_catalog.pg_notification_queue_usage() returns float8 return 1"
    };
    let backend = Backend::on(server).await;
    let (mut session, mut stuck) = (backend.session().await, backend.session().await);
    let mut listener = listen(&backend).await;
    stuck.must("listen c").await;
    stuck.must("begin").await;
    let _ = session.run(fill).await;
    session.until("select pg_notification_queue_usage() > 0.9").await;
    let token = contested(&mut session, "f").await;
    release(&mut session, "f", &token).await;
    // Makes room for the notification by which `woken` finds the end.
    let stop = format!(
        "select pg_terminate_backend({}, 30000), pg_notification_queue_usage()",
        stuck.pid
    );
    session.must(&stop).await;
    assert_eq!(woken(&mut listener, &mut session).await, [0; 0]);
}

#[tokio::test]
async fn pause_follows_the_pace_of_the_queue() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.acquire("f").await;
    assert_eq!(ask(&mut session, "f", 1, true).await, None);
    for (held_for, places_gained, waited, shortest, longest) in [
        ("1 h", 0, "0 s", "10 ms", "50 ms"),
        ("1 min", 60_000, "0 s", "1 ms", "1 ms"),
        ("1 min", 750, "0 s", "3 ms", "6 ms"),
        ("2 h", 0, "1 h", "2 s", "2 s"),
    ] {
        let pause = format!(
            "update fencegate.waiter set held_since = now() - interval '{held_for}',
                                         first_ahead = {places_gained}, since = now() - interval '{waited}';
             select case when pause not between '{shortest}' and '{longest}' then pause end
               from fencegate.acquire_many('{{f}}', nonce => '{}')",
            nonce(1)
        );
        assert_eq!(
            session.value(&pause).await,
            None,
            "not from {shortest} to {longest}"
        );
    }
}
