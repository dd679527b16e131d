//! A release in Postgres wakes the first waiter of another process.

use std::time::Duration;

use fencegate::{
    Locks, Nonce, connect,
    internal::{
        database::QueueDeadline,
        fence::{AcquireRequest, Acquisition},
    },
};
use fencegate_gateway::open_sources;
use futures::StreamExt;
use testkit::{Backend, PgBouncer, Session, backend::name, eventually::in_time};

const TTL: Duration = Duration::from_secs(3600);
const LISTENERS: &str =
    "(select count(*) from pg_stat_activity where query like 'LISTEN%' and state = 'idle')";

async fn until_listeners(admin: &mut Session, count: u32) {
    admin.until(&format!("select {LISTENERS} = {count}")).await;
}

#[tokio::test]
async fn waiter_is_woken_long_before_its_pause_ends() {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    let held = admin.acquire("f").await;
    admin
        .rewrite_function("join_queue", "pause := ", "pause := interval '1 h' + ")
        .await;
    let locks = backend.locks.clone();
    let waiter = tokio::spawn(async move { locks.acquire("f", TTL).await });
    until_listeners(&mut admin, 1).await;
    assert_eq!(admin.call("release", "f", &held).await, Ok(true));
    drop(in_time(waiter).await.unwrap().unwrap());
    until_listeners(&mut admin, 0).await;
}

#[tokio::test]
async fn listener_comes_back_after_its_connection_has_ended() {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    let held = admin.acquire("f").await;
    let (fences, nonce) = (backend.locks.fences(), Nonce::random());
    let woken = tokio::spawn(fences.notifications(&nonce).into_future());
    until_listeners(&mut admin, 1).await;
    admin
        .must("select pg_terminate_backend(pid, 5000) from pg_stat_activity where query like 'LISTEN%'")
        .await;
    until_listeners(&mut admin, 1).await;
    let request = AcquireRequest {
        fence: name("f"),
        slots: None,
        ttl: TTL,
        once: None,
        label: String::new(),
        nonce,
        over: held.number(),
        waits: Some(true),
    };
    assert!(matches!(
        fences.acquire(&request, QueueDeadline::NONE).await,
        Ok(Acquisition::NotGranted { .. })
    ));
    admin
        .must("update fencegate.waiter set expires_at = now() + interval '1 h'")
        .await;
    assert_eq!(admin.call("release", "f", &held).await, Ok(true));
    assert_eq!(in_time(woken).await.unwrap().0, Some(()));
}

#[tokio::test]
async fn waiter_only_polls_behind_a_pooler_or_with_one_connection() {
    let backend = Backend::postgres().await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 2).await;
    let mut admin = backend.session().await;
    let clients: [Locks; 2] = [
        connect(&pooler.url(), None).await.unwrap(),
        open_sources((&backend.url).into(), None, 1).await.unwrap().0,
    ];
    for locks in clients {
        let held = admin.acquire("f").await;
        let waiter = tokio::spawn(async move { locks.acquire("f", TTL).await });
        admin
            .until("select exists (select from fencegate.waiter where since < clock_timestamp() - interval '0.5 s')")
            .await;
        assert_eq!(admin.text(&format!("select {LISTENERS}")).await, "0");
        assert_eq!(admin.call("release", "f", &held).await, Ok(true));
        waiter.await.unwrap().unwrap().release().await.unwrap();
    }
}
