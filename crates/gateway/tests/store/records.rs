//! Records: which tokens write, in Postgres and in SQLite.

use std::time::Duration;

use fencegate::Token;
use fencegate_gateway::store::{Change, Condition, StoreError, Write};
use testkit::{
    Backend,
    backend::{name, put},
    eventually,
};

async fn backends() -> [Backend; 2] {
    [Backend::sqlite().await, Backend::postgres().await]
}

/// Checks that a write was refused because its token is not the current one.
#[track_caller]
fn assert_stale(result: Result<impl std::fmt::Debug, StoreError>, token: &Token, current: Option<i64>) {
    match result {
        Err(StoreError::Refused(refusal)) => {
            assert_eq!((refusal.presented, refusal.current), (token.number(), current));
        }
        other => panic!("expected a refusal, not {other:?}"),
    }
}

#[tokio::test]
async fn current_holder_writes_and_deletes() {
    for backend in backends().await {
        let token = backend.grant("f").await;
        let first = backend.put("f", &token, "a", "one").await.unwrap();
        let second = backend.put("f", &token, "a", "two").await.unwrap();
        assert!(!first.existed && second.existed && second.version > first.version);
        assert_eq!(backend.text("f", "a").await.as_deref(), Some("two"));
        assert!(backend.delete("f", &token, "a").await.unwrap().existed);
        assert!(!backend.delete("f", &token, "a").await.unwrap().existed);
        assert_eq!(backend.text("f", "a").await, None);
        let third = backend.put("f", &token, "a", "three").await.unwrap();
        assert!(
            third.version > second.version,
            "a deleted record's version comes back"
        );
    }
}

#[tokio::test]
async fn paused_holder_is_refused_before_the_next_one_writes() {
    for backend in backends().await {
        let paused = backend.grant("f").await;
        backend.put("f", &paused, "a", "before").await.unwrap();
        // Granted when the first lease has expired.
        let next = backend.grant("f").await;
        assert_stale(
            backend.put("f", &paused, "a", "late").await,
            &paused,
            Some(next.number()),
        );
        assert_stale(
            backend.delete("f", &paused, "a").await,
            &paused,
            Some(next.number()),
        );
        assert_eq!(backend.text("f", "a").await.as_deref(), Some("before"));
        backend.put("f", &next, "a", "after").await.unwrap();
        // Deleting the record does not let the old token in.
        backend.delete("f", &next, "a").await.unwrap();
        assert_stale(
            backend.put("f", &paused, "a", "late").await,
            &paused,
            Some(next.number()),
        );
    }
}

#[tokio::test]
async fn number_without_the_secret_is_refused() {
    for backend in backends().await {
        let token = backend.grant("f").await;
        for number in [token.number(), token.number() + 1, i64::MAX] {
            let forged: Token = format!("{number}-9f86d081884c7d659a2feaa0c55ad015")
                .parse()
                .unwrap();
            assert_stale(
                backend.put("f", &forged, "a", "x").await,
                &forged,
                Some(token.number()),
            );
            assert_stale(backend.put("new", &forged, "a", "x").await, &forged, None);
        }
        backend.put("f", &token, "a", "y").await.unwrap();
        assert!(
            backend
                .locks
                .fences()
                .fence(&name("new"))
                .await
                .unwrap()
                .is_none()
        );
    }
}

#[tokio::test]
async fn released_token_is_refused_at_once() {
    for backend in backends().await {
        let token = backend.grant("f").await;
        backend.put("f", &token, "a", "one").await.unwrap();
        assert!(backend.locks.release(&name("f"), &token).await.unwrap());
        assert_stale(
            backend.put("f", &token, "a", "late").await,
            &token,
            Some(token.number()),
        );
        let next = backend.grant("f").await;
        assert!(next.number() > token.number());
        assert!(!backend.locks.release(&name("f"), &token).await.unwrap());
        backend.put("f", &next, "a", "two").await.unwrap();
    }
}

/// The end of its time does not end its right to write. The next lease does.
#[tokio::test]
async fn expired_token_writes_until_the_next_lease() {
    for backend in backends().await {
        let token = backend.grant("f").await;
        eventually(Duration::from_secs(10), async || {
            backend
                .locks
                .fences()
                .fence(&name("f"))
                .await
                .unwrap()
                .is_some_and(|fence| !fence.is_held)
        })
        .await;
        backend.put("f", &token, "a", "one").await.unwrap();
        let next = backend.grant("f").await;
        let renewal = backend.locks.renew(&name("f"), &token).await;
        assert!(matches!(renewal, Err(fencegate::Error::LeaseLost)));
        assert_stale(
            backend.put("f", &token, "a", "two").await,
            &token,
            Some(next.number()),
        );
    }
}

#[tokio::test]
async fn token_of_another_fence_is_refused() {
    for backend in backends().await {
        let (one, two) = (backend.grant("one").await, backend.grant("two").await);
        for (fence, token) in [("one", &two), ("two", &one)] {
            assert_stale(backend.put(fence, token, "a", "x").await, token, Some(1));
            assert_eq!(backend.text(fence, "a").await, None);
        }
    }
}

#[tokio::test]
async fn condition_compares_the_present_version() {
    for backend in backends().await {
        let token = backend.grant("f").await;
        let first = backend.put("f", &token, "a", "x").await.unwrap().version.unwrap();
        backend.delete("f", &token, "a").await.unwrap();
        let second = backend.put("f", &token, "a", "y").await.unwrap().version.unwrap();
        let delete = |condition| Write {
            change: Change::Delete,
            condition,
            ..put("f", &token, "a", "")
        };
        for condition in [Condition::Version(first), Condition::Absent] {
            let refused = backend.store.write(delete(condition)).await;
            assert!(
                matches!(refused, Err(StoreError::Condition { current }) if current == Some(second)),
                "{refused:?}"
            );
        }
        backend
            .store
            .write(delete(Condition::Version(second)))
            .await
            .unwrap();
        let refused = backend.store.write(delete(Condition::Present)).await;
        assert!(
            matches!(refused, Err(StoreError::Condition { current: None })),
            "{refused:?}"
        );
    }
}
