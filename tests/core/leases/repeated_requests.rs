//! The retry of a request whose response was lost gets its lease or an error. It is never told that another
//! client holds the fence.

use std::time::Duration;

use fencegate::{
    AcquireOptions, Nonce,
    internal::{fence::RunRequest, lease::LeaseKind, lock::RequestTimeout},
};
use testkit::{Backend, LockCalls, Session, backend::name, eventually, eventually::CONDITION_TIMEOUT};

const HOUR: Duration = Duration::from_secs(3600);
const NONCE: &str = "'6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a5'";

/// Requests in SQL. The first two are those of jobs.
const REQUESTS: [&str; 6] = [
    "select fencegate.acquire_once_for('a', '2026-12-01', '1 h', nonce => NONCE)",
    "select tokens[1] from fencegate.acquire_many('{b}', '1 h', 'job', NONCE, false, once => '1 h')",
    "select fencegate.acquire('c', '1 h', nonce => NONCE, once => '1 h')",
    "select fencegate.acquire('d', '1 h', nonce => NONCE, over => 0)",
    "select tokens::text from fencegate.acquire_many('{e,f}', '1 h', nonce => NONCE)",
    "select token from fencegate.acquire_slot('g', 2, '1 h', nonce => NONCE)",
];

fn options() -> AcquireOptions {
    AcquireOptions {
        ttl: HOUR,
        label: "worker".into(),
        nonce: Some(Nonce::random()),
        ..AcquireOptions::default()
    }
}

fn kinds() -> [(&'static str, LeaseKind); 4] {
    let run = RunRequest {
        time: "2026-12-01".parse().unwrap(),
        backfill: false,
        exactly_once: false,
    };
    [
        ("plain", LeaseKind::Plain),
        ("once", LeaseKind::Once(HOUR)),
        ("scheduled", LeaseKind::OnceFor(run)),
        ("slots", LeaseKind::Slot(2)),
    ]
}

async fn restart(backend: &mut Backend) {
    backend.postgres.as_mut().unwrap().restart().await;
    eventually(CONDITION_TIMEOUT, async || backend.store.check().await.is_ok()).await;
}

async fn tokens(session: &mut Session, nonce: &str) -> Vec<Option<String>> {
    let mut tokens = Vec::new();
    for request in REQUESTS {
        tokens.push(session.value(&request.replace("NONCE", nonce)).await);
    }
    tokens
}

#[tokio::test]
async fn retry_in_sql_gets_its_token_after_a_restart() {
    let mut backend = Backend::postgres().await;
    let granted = tokens(&mut backend.session().await, NONCE).await;
    assert!(granted.iter().all(Option::is_some), "{granted:?}");
    restart(&mut backend).await;
    let mut session = backend.session().await;
    let restarted = session.text("select clock_timestamp()").await;
    // The response to the retry may be lost, too.
    for _ in 0..2 {
        assert_eq!(tokens(&mut session, NONCE).await, granted);
    }
    let are_extended =
        format!("select min(expires_at) - interval '1 h' > '{restarted}' from fencegate.fences");
    assert_eq!(session.text(&are_extended).await, "t");
    let of_another = tokens(&mut session, "gen_random_uuid()").await;
    assert_eq!(of_another[..5], [const { None }; 5]);
    let token = granted[0].as_ref().unwrap().parse().unwrap();
    assert_eq!(session.call("renew", "a", &token).await, Ok(true));
    backend.put("a", &token, "k", "x").await.unwrap();
}

/// The first attempt may wait for a synchronous standby for any time.
#[tokio::test]
async fn job_is_not_skipped_while_its_first_attempt_has_not_committed() {
    let backend = Backend::postgres().await;
    let retry = async |request: &str, nonce: &str| {
        let request = request.replace("NONCE", nonce);
        let mut first = backend.session().await;
        first.begin("read committed").await;
        let granted = first.text(&request).await;
        first.must("set idle_in_transaction_session_timeout = 0").await;
        let mut second = backend.session().await;
        assert_eq!(second.try_value(&request).await, Err("55P03".into()), "{request}");
        first.must("commit").await;
        assert_eq!(second.text(&request).await, granted);
    };
    tokio::join!(
        retry(REQUESTS[0], NONCE),
        retry(REQUESTS[1], "md5('other')::uuid")
    );
}

/// One `Locks` has cached the server run of the grant. The other one is new, like a second gateway.
async fn assert_retries_get_their_leases(mut backend: Backend, service: Option<&str>) {
    let (options, mut granted) = (options(), Vec::new());
    for (fence, kind) in kinds() {
        let fence = name(fence);
        let grant = backend
            .locks
            .acquire_grant_as(&fence, kind, options.clone(), RequestTimeout::DEFAULT);
        granted.push(grant.await.unwrap().unwrap());
    }
    restart(&mut backend).await;
    let (other, _) = fencegate_gateway::open(&backend.url, service).await.unwrap();
    for ((fence, kind), first) in kinds().into_iter().zip(granted) {
        let fence = name(fence);
        for locks in [&backend.locks, &other, &backend.locks] {
            let again = locks
                .acquire_grant_as(&fence, kind, options.clone(), RequestTimeout::DEFAULT)
                .await;
            let token = again.map(|again| again.map(|grant| grant.token));
            assert!(
                matches!(&token, Ok(Ok(token)) if *token == first.token),
                "{fence}: {token:?}"
            );
        }
        let rival = other.acquire_grant(&first.fence, self::options()).await;
        assert!(matches!(rival, Err(fencegate::Error::Held { .. })), "{rival:?}");
        other.renew(&first.fence, &first.token).await.unwrap();
        let write = async || {
            backend
                .put(first.fence.as_str(), &first.token, "k", "x")
                .await
                .is_ok()
        };
        eventually(CONDITION_TIMEOUT, write).await;
    }
}

#[tokio::test]
async fn retry_gets_its_lease_after_a_restart() {
    assert_retries_get_their_leases(Backend::postgres().await, None).await;
}

/// The first attempt is still first in the local queue, because the database has not answered it.
#[tokio::test]
async fn retry_is_not_refused_for_its_own_place_in_the_local_queue() {
    let backend = Backend::postgres().await;
    let (fence, options) = (name("f"), options());
    backend
        .locks
        .release(&fence, &backend.grant("f").await)
        .await
        .unwrap();
    let (mut blocker, mut observer) = (backend.session().await, backend.session().await);
    blocker
        .must("begin; select from fencegate.current_token for update")
        .await;
    let mut attempts = Vec::new();
    for waiting in 1..=2 {
        let (locks, fence, options) = (backend.locks.clone(), fence.clone(), options.clone());
        let attempt = tokio::spawn(async move { locks.acquire_grant(&fence, options).await });
        let is_waiting =
            format!("select count(*) = {waiting} from pg_stat_activity where wait_event_type = 'Lock'");
        eventually(CONDITION_TIMEOUT, async || {
            attempt.is_finished() || observer.text(&is_waiting).await == "t"
        })
        .await;
        attempts.push(attempt);
    }
    blocker.must("commit").await;
    let [first, retry] = attempts.try_into().unwrap();
    assert_eq!(
        retry.await.unwrap().unwrap().token,
        first.await.unwrap().unwrap().token
    );
}

mod etcd {
    use fencegate::{DatabaseError, Error, internal::lock::LockRequest};
    use tokio::time::timeout;

    use super::*;
    use testkit::backend::etcd_url;

    #[tokio::test]
    async fn retry_gets_its_lease_after_a_restart() {
        let backend = Backend::postgres_and_etcd().await;
        let url = etcd_url(backend.etcd.as_ref().unwrap());
        assert_retries_get_their_leases(backend, Some(&url)).await;
    }

    #[tokio::test]
    async fn retry_does_not_wait_for_its_own_lease_after_a_restart() {
        let mut backend = Backend::postgres_and_etcd().await;
        let url = etcd_url(backend.etcd.as_ref().unwrap());
        let fence = name("f");
        let waiting = || AcquireOptions {
            wait: HOUR,
            ..options()
        };
        let own = waiting();
        let first = backend.locks.acquire_grant(&fence, own.clone()).await.unwrap();
        restart(&mut backend).await;
        let other = fencegate_gateway::open(&backend.url, Some(&url));
        let (other, _) = other.await.unwrap();
        let retry = async || {
            let grant = timeout(CONDITION_TIMEOUT, other.acquire_grant(&fence, own.clone()));
            assert_eq!(grant.await.unwrap().unwrap().token, first.token);
        };
        retry().await;
        // This time, a rival is first in the local queue.
        let mut rival = Box::pin(other.acquire_grant(&fence, waiting()));
        tokio::select! {
            biased;
            granted = &mut rival => panic!("{granted:?}"),
            () = retry() => {}
        }
        other.renew(&fence, &first.token).await.unwrap();
        other.release(&fence, &first.token).await.unwrap();
        timeout(CONDITION_TIMEOUT, rival).await.unwrap().unwrap();
    }

    /// The database crashed before the lock got its token. The lock's owner is of the earlier server run.
    #[tokio::test]
    async fn lock_without_a_token_is_held_by_another_only_under_another_label() {
        let backend = Backend::postgres_and_etcd().await;
        let (fence, (_, job)) = (name("f"), kinds()[2]);
        let mut lock = LockRequest::new(fence.clone(), [7; 32].into(), HOUR);
        lock.label = options().label;
        backend
            .locks
            .service()
            .unwrap()
            .acquire_lock(&lock)
            .await
            .unwrap();
        let retry = backend
            .locks
            .acquire_grant_as(&fence, job, options(), RequestTimeout::DEFAULT)
            .await;
        assert!(
            matches!(retry, Err(Error::Database(DatabaseError::Conflict(_)))),
            "{retry:?}"
        );
        let label = "another worker".into();
        let rival = backend.locks.acquire_grant_as(
            &fence,
            job,
            AcquireOptions { label, ..options() },
            RequestTimeout::DEFAULT,
        );
        rival.await.unwrap().unwrap_err();
    }
}
