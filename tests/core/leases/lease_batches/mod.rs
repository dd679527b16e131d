//! Tokens that are replaced together: as safe as one by one, and no fence waits for another.

mod renewals;

use std::{sync::Arc, time::Duration};

use fencegate::Token;
use testkit::{Backend, Session, session::ISOLATION_LEVELS};
use tokio::sync::Barrier;

use super::lock_to_token::{BeforeAnswer, LockCall, TestLocks};

const LEASE_TTL: Duration = Duration::from_secs(60);

/// Takes fences in one transaction, each under this number. Returns the places of those that were taken.
async fn take(session: &mut Session, fences: &[&str], number: i64) -> String {
    session.text(&take_statement(fences, number)).await
}

fn take_statement(fences: &[&str], number: i64) -> String {
    let fences = fences.join("', '");
    format!(
        "select fencegate.replace_tokens(array_agg(f), array_agg(null::text), array_agg({number}::bigint), array_agg((s).server_run),
                                         array_agg((s).generation), array_agg('etcd'::text), array_agg('job'::text), array_agg(gen_random_uuid()))
           from (select f, fencegate.fence_state(f) as s from unnest(array['{fences}']) f offset 0) states"
    )
}

/// Releases a fence in a batch.
async fn release(session: &mut Session, fence: &str, token: &Token) -> String {
    let statement = format!(
        "select fencegate.replace_tokens(array['{fence}'], array['{}'], array[null]::bigint[], array[null]::text[], array[null]::uuid[],
                                         array[null]::text[], array[null]::text[], array[null]::uuid[])",
        token.expose()
    );
    session.text(&statement).await
}

#[tokio::test]
async fn fence_with_a_writer_is_left_alone_and_others_are_taken() {
    let backend = Backend::postgres().await;
    let (mut next, mut writer, mut other) = (
        backend.session().await,
        backend.session().await,
        backend.session().await,
    );
    let (a, b) = (next.take("a").await, next.take("b").await);
    writer.begin("read committed").await;
    writer.enter("a", &a).await.unwrap();
    assert_eq!(take(&mut next, &["a", "b"], 10).await, "{2}");
    writer.must("commit").await;
    assert_eq!(other.enter("b", &b).await, Err("ZF001".into()));
    assert_eq!(take(&mut next, &["a", "b"], 11).await, "{1,2}");
    writer.begin("read committed").await;
    assert_eq!(writer.enter("a", &a).await, Err("ZF001".into()));
}

/// The transaction has a snapshot from before the tokens were replaced.
#[tokio::test]
async fn enter_after_a_batch_is_refused_whatever_the_snapshot() {
    let backend = Backend::postgres().await;
    let (mut next, mut old) = (backend.session().await, backend.session().await);
    for (isolation, refusal) in ISOLATION_LEVELS.iter().zip(["ZF001", "40001", "40001"]) {
        let token = next.take(isolation).await;
        old.begin(isolation).await;
        old.must("select from fencegate.fences").await;
        assert_eq!(take(&mut next, &[isolation], 10).await, "{1}");
        assert_eq!(
            old.enter(isolation, &token).await,
            Err(refusal.into()),
            "{isolation}"
        );
        old.must("rollback").await;
    }
}

#[tokio::test]
async fn batch_does_not_wait_for_another_one() {
    let backend = Backend::postgres().await;
    let (mut first, mut second) = (backend.session().await, backend.session().await);
    first.must("select fencegate.fence_state('a')").await;
    first.begin("read committed").await;
    assert_eq!(take(&mut first, &["a"], 10).await, "{1}");
    second.must("set lock_timeout = '1 ms'").await;
    assert_eq!(take(&mut second, &["b", "a"], 11).await, "{1}");
    first.must("commit").await;
}

#[tokio::test]
async fn outdated_request_changes_nothing() {
    let backend = Backend::postgres().await;
    let (mut next, mut writer) = (backend.session().await, backend.session().await);
    let token = next.take("a").await;
    let current = take_statement(&["a"], 10);
    for outdated in [
        take_statement(&["a"], token.number()),
        current.replace("(s).server_run", "'0'::text"),
        current.replace("(s).generation", "gen_random_uuid()"),
    ] {
        assert_eq!(next.text(&outdated).await, "{}", "{outdated}");
    }
    writer.begin("read committed").await;
    assert_eq!(writer.enter("a", &token).await, Ok(true));
    writer.must("commit").await;

    assert_eq!(release(&mut next, "a", &token).await, "{1}");
    assert_eq!(release(&mut next, "a", &token).await, "{}");
    writer.begin("read committed").await;
    assert_eq!(writer.enter("a", &token).await, Err("ZF001".into()));
}

#[tokio::test]
async fn fence_that_was_released_in_a_batch_stays_reserved() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let token = session.text("select fencegate.take('a', once => '10 min')").await;
    assert_eq!(release(&mut session, "a", &token.parse().unwrap()).await, "{1}");
    assert_eq!(take(&mut session, &["a", "b"], 10).await, "{2}");
    session
        .must("update fencegate.current_token set granted_at = granted_at - interval '10 min'")
        .await;
    assert_eq!(take(&mut session, &["a"], 11).await, "{1}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_that_are_acquired_at_once_share_transactions() {
    let backend = Backend::postgres().await;
    // All get their locks at the same moment, however long each has waited for a connection before.
    let barrier = Arc::new(Barrier::new(64));
    let together: BeforeAnswer = Box::new(move |call| {
        let barrier = barrier.clone();
        Box::pin(async move {
            if call == LockCall::Acquire {
                barrier.wait().await;
            }
            Ok(())
        })
    });
    let locks = TestLocks::new(Some(1), together).with(&backend);
    let fences: Vec<String> = (0..64).map(|n| format!("f{n}")).collect();
    let acquire = |fence: &String| {
        let (locks, fence) = (locks.clone(), fence.clone());
        tokio::spawn(async move { locks.acquire(fence.as_str(), LEASE_TTL).await.unwrap() })
    };
    let leases = futures::future::join_all(fences.iter().map(acquire)).await;
    let mut session = backend.session().await;
    let transactions = session
        .text("select count(distinct xmin::text) from fencegate.current_token")
        .await;
    assert!(
        transactions.parse::<usize>().unwrap() <= 32,
        "{transactions} transactions for 64 leases"
    );
    let releases = leases.into_iter().map(|lease| lease.unwrap().release());
    assert!(
        futures::future::join_all(releases)
            .await
            .iter()
            .all(Result::is_ok)
    );
    assert_eq!(
        session
            .text("select count(*) from fencegate.fences where held")
            .await,
        "0"
    );
}
