//! A fence is one lock: leases of Postgres and of other services wait for each other.

use fencegate::Token;
use testkit::Session;

use super::backend;
use crate::rule::handover::spare_writers_for;

/// The two ways in which fencegate's own holders take a fence. Each returns whether it has.
const TAKES: [&str; 2] = [
    "select fencegate.take('f', service => '{service}', ttl => '1 h') is not null",
    "select fencegate.replace_tokens('{f}', null, array[number + 1], array[server_run], array[generation],
                                     '{{service}}', null, array[gen_random_uuid()], '{1 h}') = '{1}'
       from fencegate.fence_state('f')",
];

const EXPIRE: &str = "update fencegate.current_token
                         set expires_at = clock_timestamp(), lock_ttl = lock_ttl * 0
                       where holder is not null";

async fn takes(session: &mut Session, take: &str, service: &str) -> bool {
    session.text(&take.replace("{service}", service)).await == "t"
}

async fn take_for_an_hour(session: &mut Session, fence: &str) -> Token {
    let take = format!("select fencegate.take('{fence}', service => 'etcd', ttl => '1 h')");
    session.text(&take).await.parse().unwrap()
}

#[tokio::test]
async fn lock_holder_waits_for_a_living_lease_of_another_service() {
    let (_backend, mut session) = backend().await;
    for take in TAKES {
        session.acquire("f").await;
        assert!(
            !takes(&mut session, take, "etcd").await,
            "a lease of Postgres was taken"
        );
        assert!(
            !takes(&mut session, take, "postgres").await,
            "the name of the service counts"
        );
        session.must(EXPIRE).await;
        assert!(takes(&mut session, take, "etcd").await);
        assert!(
            !takes(&mut session, take, "redis").await,
            "a lease of etcd was taken"
        );
        assert!(
            takes(&mut session, take, "etcd").await,
            "etcd decides between its holders"
        );
        session.must(EXPIRE).await;
        assert!(takes(&mut session, take, "redis").await);
        session.must("select fencegate.force_release('f')").await;
    }
}

#[tokio::test]
async fn postgres_waits_for_an_outside_lease_until_it_expires() {
    let (_backend, mut session) = backend().await;
    for take in TAKES {
        assert!(takes(&mut session, take, "etcd").await);
        let shown = "select held and ttl is null and lock_ttl = '1 h' and expires_at > now() + '59 min'
                       from fencegate.fences";
        assert_eq!(session.text(shown).await, "t", "the lease is not shown");
        assert_eq!(session.value("select fencegate.acquire('f')").await, None);
        let many = "select tokens from fencegate.acquire_many('{f}', waits => false)";
        assert_eq!(session.value(many).await, None);
        session.must(EXPIRE).await;
        assert_eq!(session.text("select held from fencegate.fences").await, "f");
        let token = session.acquire("f").await;
        assert_eq!(session.value("select lock_ttl from fencegate.fences").await, None);
        assert_eq!(session.call("release", "f", &token).await, Ok(true));
    }
}

#[tokio::test]
async fn outside_lease_is_extended_by_renewals_and_by_a_repeated_take() {
    let (_backend, mut session) = backend().await;
    let take = "select fencegate.take('f', ttl => '1 h', nonce => '6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a5')";
    let token = session.text(take).await;
    for extension in [
        take.to_owned(),
        format!("select fencegate.renew('f', '{token}')"),
        format!("select fencegate.renew_many('{{f}}', '{{{token}}}')"),
    ] {
        session
            .must("update fencegate.current_token set expires_at = now()")
            .await;
        session.must(&extension).await;
        let is_extended = "select expires_at > now() + '59 min' and ttl is null from fencegate.current_token";
        assert_eq!(
            session.text(is_extended).await,
            "t",
            "not extended by {extension}"
        );
    }
}

/// Released programs call `take` without a ttl.
#[tokio::test]
async fn take_without_a_ttl_replaces_every_token_and_leaves_no_expiry() {
    let (_backend, mut session) = backend().await;
    for take in [
        "select fencegate.take('f', service => 'redis')",
        "select fencegate.replace_tokens('{f}', null, array[number + 1], array[server_run], array[generation],
                                         '{redis}', null, array[gen_random_uuid()])
           from fencegate.fence_state('f')",
    ] {
        take_for_an_hour(&mut session, "f").await;
        session.must(take).await;
        let shown = "select held and service = 'redis' and expires_at is null from fencegate.fences";
        assert_eq!(session.text(shown).await, "t", "the last holder's expiry is left");
        assert_eq!(session.run("select fencegate.acquire('f')").await, Err("ZF007".into()));
    }
    // Its holder may be dead, and nothing would end a wait for it.
    take_for_an_hour(&mut session, "f").await;
}

#[tokio::test]
async fn outside_lease_has_one_ttl_after_a_restart() {
    let (mut backend, mut session) = backend().await;
    let token = take_for_an_hour(&mut session, "f").await;
    session
        .must("update fencegate.current_token set expires_at = now() - interval '1 day'")
        .await;
    backend.postgres.as_mut().unwrap().restart().await;
    let mut session = backend.session().await;
    let acquired = session.value("select fencegate.acquire('f')").await;
    assert_eq!(acquired, None, "the outage ended the lease");
    assert_eq!(
        session.text("select fencegate.delete_idle_fences('0 s')").await,
        "0"
    );
    assert_eq!(session.call("renew", "f", &token).await, Ok(true));
    session.must(EXPIRE).await;
    assert_eq!(
        session.text("select fencegate.delete_idle_fences('0 s')").await,
        "1"
    );
}

#[tokio::test]
async fn outside_lease_that_is_renewed_during_a_handover_stays() {
    let (backend, mut holder) = backend().await;
    spare_writers_for(&mut holder, "10 s").await;
    let token = take_for_an_hour(&mut holder, "f").await;
    holder.must(EXPIRE).await;
    holder.begin("read committed").await;
    holder
        .must(&format!(
            "select fencegate.renew('f', '{}', '1 h')",
            token.expose()
        ))
        .await;
    let (mut next, mut observer) = (backend.session().await, backend.session().await);
    let pid = next.pid;
    let (acquired, ()) = tokio::join!(next.value("select fencegate.acquire('f')"), async {
        observer.until_blocked(pid).await;
        holder.must("commit").await;
    });
    assert_eq!(acquired, None);
}
