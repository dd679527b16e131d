//! Fences that no client uses are deleted, and no old token comes back.

use std::time::Duration;

use fencegate::{
    AcquireOptions, Error, Nonce,
    internal::{
        database::QueueDeadline,
        fence::{TakeCondition, TakeRequest},
    },
};
use testkit::{Backend, Session, backend::name, eventually, eventually::CONDITION_TIMEOUT};

/// A late `take`, the old token, and a delayed duplicate of its request.
#[tokio::test]
async fn old_requests_do_not_get_in_after_their_fence_was_deleted() {
    let backends = [
        Backend::sqlite().await,
        Backend::postgres().await,
        Backend::postgres_and_etcd().await,
    ];
    for backend in backends {
        let (locks, fences, fence) = (&backend.locks, backend.locks.fences(), name("f"));
        let before = fences.state(&fence, QueueDeadline::NONE).await.unwrap();
        let options = AcquireOptions {
            nonce: Some(Nonce::random()),
            ..AcquireOptions::default()
        };
        let first = locks.acquire_grant(&fence, options.clone()).await.unwrap().token;
        assert_eq!(fences.delete_idle(Duration::ZERO).await.unwrap(), 0);
        locks.release(&fence, &first).await.unwrap();
        eventually(CONDITION_TIMEOUT, async || {
            fences.delete_idle(Duration::ZERO).await.unwrap() == 1
        })
        .await;
        assert_eq!(fences.fence(&fence).await.unwrap(), None);

        for condition in [
            TakeCondition::Above(first.number() + 100),
            TakeCondition::Over(before.number),
            TakeCondition::Over(first.number()),
        ] {
            let late = TakeRequest {
                fence: &fence,
                before: &before,
                condition,
                nonce: &Nonce::random(),
                service: "etcd",
                label: "",
                once: None,
                ttl: None,
            };
            assert_eq!(
                fences.take(&late, QueueDeadline::NONE).await.unwrap(),
                None,
                "{condition:?}"
            );
        }
        assert!(matches!(
            fences.renew(&fence, &first, QueueDeadline::NONE).await,
            Err(Error::LeaseLost)
        ));
        backend.assert_stale("f", &first, "k").await;

        let second = locks.acquire_grant(&fence, options).await.unwrap().token;
        assert!(second.number() > first.number(), "{first} {second}");
        backend.assert_stale("f", &first, "k").await;
        backend.put("f", &second, "k", "new").await.unwrap();
    }
}

/// Pretends that everything happened 31 days earlier.
async fn age(session: &mut Session) {
    session
        .must(
            "update fencegate.current_token
                set granted_at = granted_at - interval '31 days', expires_at = expires_at - interval '31 days'",
        )
        .await;
}

async fn delete(session: &mut Session) -> String {
    session.text("select fencegate.delete_idle_fences()").await
}

#[tokio::test]
async fn only_fences_without_a_recent_lease_are_deleted() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let released = session.acquire("released").await;
    assert_eq!(session.call("release", "released", &released).await, Ok(true));
    session.acquire("expired").await;
    session.must("select fencegate.take('locked elsewhere')").await;
    let held = session.acquire("held").await;
    age(&mut session).await;
    session.must("select fencegate.acquire('new')").await;
    session
        .must("update fencegate.current_token set expires_at = clock_timestamp() + interval '1 h' where name = 'held'")
        .await;
    assert_eq!(delete(&mut session).await, "2");
    let left = session
        .text("select string_agg(name, ', ' order by name) from fencegate.fences")
        .await;
    assert_eq!(left, "held, locked elsewhere, new");
    assert_eq!(session.call("renew", "held", &held).await, Ok(true));
    assert_eq!(delete(&mut session).await, "0");
}

/// A client asked for the state of the first fence, and went away. The holder of the second one died, or still renews its lock.
#[tokio::test]
async fn fence_of_a_dead_holder_is_deleted_after_the_next_restart() {
    let mut backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("select fencegate.fence_state('never acquired')")
        .await;
    let mut tokens = Vec::new();
    for fence in ["dead", "living"] {
        let take = format!("select fencegate.take('{fence}')");
        tokens.push(session.text(&take).await.parse().unwrap());
    }
    let delete = "select fencegate.delete_idle_fences('0 s')";
    assert_eq!(session.text(delete).await, "1");
    backend.postgres.as_mut().unwrap().restart().await;
    let mut session = backend.session().await;
    assert_eq!(session.call("renew", "living", &tokens[1]).await, Ok(true));
    assert_eq!(session.text(delete).await, "1");
    assert_eq!(session.text("select name from fencegate.fences").await, "living");
}

/// Such a publication refuses updates of tables without a replica identity.
#[tokio::test]
async fn fences_are_deleted_while_all_tables_are_published() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must("create publication p for all tables").await;
    let token = session.acquire("f").await;
    assert_eq!(session.call("release", "f", &token).await, Ok(true));
    age(&mut session).await;
    assert_eq!(delete(&mut session).await, "1");
}

/// Each expired token needs an advisory lock, and the server has room for a few thousand.
#[tokio::test]
async fn many_fences_are_deleted_in_parts_by_one_session_at_a_time() {
    let backend = Backend::postgres().await;
    let (mut session, mut other) = (backend.session().await, backend.session().await);
    session
        .must(
            "insert into fencegate.current_token (name, holder, ttl, granted_at, expires_at)
             select n, sha256(n::text::bytea), '1 s', '2000-01-01', '2000-01-01' from generate_series(1, 2500) n",
        )
        .await;
    session.begin("read committed").await;
    assert_eq!(delete(&mut session).await, "1000");
    assert_eq!(delete(&mut other).await, "0");
    session.must("commit").await;
    for expected in ["1000", "500", "0"] {
        assert_eq!(delete(&mut other).await, expected);
    }
}

/// The second request is a delayed duplicate of the first one.
#[tokio::test]
async fn released_token_never_comes_back_after_its_fence_was_deleted() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    for function in ["acquire", "take"] {
        let request = format!(
            "select fencegate.{function}('f', nonce => '{}')",
            uuid::Uuid::nil()
        );
        let first = session.text(&request).await.parse().unwrap();
        assert_eq!(session.call("release", "f", &first).await, Ok(true));
        age(&mut session).await;
        assert_eq!(delete(&mut session).await, "1");
        let second: fencegate::Token = session.text(&request).await.parse().unwrap();
        assert!(second.number() > first.number(), "{function}");
        session.begin("read committed").await;
        assert_eq!(session.enter("f", &first).await, Err("ZF001".into()));
        session.must("rollback").await;
        assert_eq!(session.call("release", "f", &second).await, Ok(true));
    }
}

/// Otherwise the next holder would not wait for it.
#[tokio::test]
async fn fence_stays_while_a_transaction_writes_under_its_expired_token() {
    let backend = Backend::postgres().await;
    let (mut writer, mut session) = (backend.session().await, backend.session().await);
    let token = writer.acquire("f").await;
    age(&mut session).await;
    writer.begin("read committed").await;
    assert_eq!(writer.enter("f", &token).await, Ok(true));
    assert_eq!(delete(&mut session).await, "0");
    writer.must("commit").await;
    assert_eq!(delete(&mut session).await, "1");
    writer.begin("read committed").await;
    assert_eq!(writer.enter("f", &token).await, Err("ZF001".into()));
}

/// An acquisition that finds no row inserts one while another transaction still deletes the old one.
#[tokio::test]
async fn fence_that_is_acquired_while_it_is_deleted_gets_a_higher_number() {
    let backend = Backend::postgres().await;
    let (mut other, mut session) = (backend.session().await, backend.session().await);
    let first = session.acquire("f").await;
    session.call("release", "f", &first).await.unwrap();
    age(&mut session).await;
    session.begin("read committed").await;
    assert_eq!(delete(&mut session).await, "1");
    let pid = other.pid;
    let acquiring = tokio::spawn(async move { other.acquire("f").await });
    let mut observer = backend.session().await;
    observer.until_blocked(pid).await;
    session.must("commit").await;
    assert!(acquiring.await.unwrap().number() > first.number());
}
