//! Leases that are renewed together: `renew_many`, and its races with takeovers and releases.

use fencegate::Token;
use testkit::{Backend, Session};

const HELD: &str = "select string_agg(name, ' ' order by name) from fencegate.fences where held";

/// Returns the places of the leases that were renewed.
async fn renew(session: &mut Session, leases: &[(&str, &Token)]) -> String {
    let fences: Vec<_> = leases.iter().map(|(fence, _)| *fence).collect();
    let tokens: Vec<_> = leases.iter().map(|(_, token)| token.expose()).collect();
    let (fences, tokens) = (fences.join(","), tokens.join(","));
    session
        .text(&format!(
            "select fencegate.renew_many('{{{fences}}}', '{{{tokens}}}')"
        ))
        .await
}

#[tokio::test]
async fn only_current_tokens_are_renewed() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let (a, b, c) = (
        session.acquire("a").await,
        session.acquire("b").await,
        session.acquire("c").await,
    );
    assert_eq!(session.call("release", "b", &b).await, Ok(true));
    for fence in ["a", "b", "c"] {
        session.expire(fence).await;
    }
    let leases = [("c", &a), ("b", &b), ("a", &a), ("unknown", &c), ("a", &a)];
    assert_eq!(
        renew(&mut session, &leases).await,
        "{3,5}",
        "the wrong leases were renewed"
    );
    assert_eq!(session.text(HELD).await, "a");
    assert_eq!(renew(&mut session, &[]).await, "{}");
}

#[tokio::test]
async fn fence_that_is_changing_hands_is_left_out_and_holds_up_no_other() {
    let backend = Backend::postgres().await;
    let (mut holder, mut next) = (backend.session().await, backend.session().await);
    let (a, b) = (holder.acquire("a").await, holder.acquire("b").await);
    holder.expire("a").await;
    holder.expire("b").await;
    next.must("begin").await;
    next.acquire("a").await;
    assert_eq!(
        renew(&mut holder, &[("a", &a), ("b", &b)]).await,
        "{2}",
        "the batch has waited"
    );
    next.must("commit").await;
    assert_eq!(renew(&mut holder, &[("a", &a), ("b", &b)]).await, "{2}");
}

#[tokio::test]
async fn takeover_that_meets_a_renewal_gets_nothing() {
    let backend = Backend::postgres().await;
    let (mut holder, mut next, mut observer) = (
        backend.session().await,
        backend.session().await,
        backend.session().await,
    );
    let token = holder.acquire("f").await;
    holder.expire("f").await;
    holder.must("begin").await;
    assert_eq!(renew(&mut holder, &[("f", &token)]).await, "{1}");
    let pid = next.pid;
    let (acquired, ()) = tokio::join!(next.value("select fencegate.acquire('f')"), async {
        observer.until_blocked(pid).await;
        holder.must("commit").await;
    });
    assert_eq!(acquired, None, "a renewed lease was taken");
}

#[tokio::test]
async fn client_that_does_not_commit_its_renewals_is_disconnected() {
    let backend = Backend::postgres().await;
    let (mut holder, mut next) = (backend.session().await, backend.session().await);
    let token = holder.acquire("f").await;
    holder.expire("f").await;
    holder.must("begin").await;
    assert_eq!(renew(&mut holder, &[("f", &token)]).await, "{1}");
    let acquired = next.run("select where fencegate.acquire('f') is not null").await;
    assert_eq!(acquired, Ok(1), "the stalled client keeps the fence");
    holder.assert_terminated().await;
}

#[tokio::test]
async fn expired_lease_is_renewed_or_taken_over_and_never_both() {
    let backend = Backend::postgres().await;
    let (mut holder, mut next) = (backend.session().await, backend.session().await);
    for round in 0..200 {
        let fence = format!("f{round}");
        let token = holder.acquire(&fence).await;
        holder.expire(&fence).await;
        let acquire = format!("select fencegate.acquire('{fence}', '1 h')");
        // The renewal comes at another step of the takeover in each round.
        let renewal = format!(
            "select fencegate.renew_many('{{{fence}}}', '{{{}}}') from pg_sleep({round} % 4 * 0.0005)",
            token.expose()
        );
        let (renewed, acquired) = tokio::join!(holder.text(&renewal), next.value(&acquire));
        assert_ne!(
            renewed == "{1}",
            acquired.is_some(),
            "both or neither have the fence"
        );
    }
}

#[tokio::test]
async fn renewal_after_a_restart_lets_the_token_write_again() {
    let mut backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let (lease, lock) = (session.acquire("lease").await, session.take("lock").await);
    let (old, moved) = (session.acquire("old").await, session.acquire("moved").await);
    session
        .must(
            "update fencegate.current_token set expires_at = now() - interval '11 min' where name = 'old';
             update fencegate.current_token set timeline = 'another' where name = 'moved'",
        )
        .await;
    backend.postgres.as_mut().unwrap().restart().await;
    let mut session = backend.session().await;
    let leases = [
        ("lease", &lease),
        ("lock", &lock),
        ("old", &old),
        ("moved", &moved),
    ];
    assert_eq!(
        renew(&mut session, &leases).await,
        "{1,2}",
        "the wrong leases were renewed"
    );
    assert_eq!(session.enter("lease", &lease).await, Ok(true));
    assert_eq!(session.enter("lock", &lock).await, Ok(true));
}
