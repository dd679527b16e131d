//! The exchange of a lock for a token, with an event at the worst moment of each step.
//!
//! The lock service here has no server, so that a test decides when it answers, and what happens before it
//! does. `tests/core/conformance` has the real ones.

use std::{
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use fencegate::{
    AcquireOptions, Error, FenceName, LockStatus, Locks, Nonce,
    internal::{
        database::DatabaseId,
        lock::{Attempt, Lock, LockRequest, LockService, LockServiceAdmin, RequestTimeout, Server, Term},
        runtime::clock::Moment,
        types::token::LockOwner,
    },
};
use futures::future::{BoxFuture, join_all};
use testkit::{Backend, backend::name, eventually, eventually::CONDITION_TIMEOUT, wait_for_releases};

const SHORT_TTL: Duration = Duration::from_millis(500);
const LONG_TTL: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockCall {
    Acquire,
    Renew,
    Release,
    ForceRelease,
}

pub type BeforeAnswer = Box<dyn Fn(LockCall) -> BoxFuture<'static, Result<(), Error>> + Send + Sync>;

/// Grants every lock at once, also to several clients.
pub struct TestLocks {
    /// Number of the next lock, if its locks have numbers.
    next_number: Option<AtomicI64>,
    calls: Mutex<Vec<(LockCall, Option<LockOwner>)>>,
    before_answer: BeforeAnswer,
}

impl fmt::Debug for TestLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestLocks").finish_non_exhaustive()
    }
}

impl TestLocks {
    pub fn new(next_number: Option<i64>, before_answer: BeforeAnswer) -> Arc<Self> {
        Arc::new(Self {
            next_number: next_number.map(AtomicI64::new),
            calls: Mutex::default(),
            before_answer,
        })
    }

    /// Locks on this backend's database with this service.
    pub fn with(self: &Arc<Self>, backend: &Backend) -> Locks {
        Locks::new(backend.locks.fences().clone(), Some(self.clone()))
    }

    async fn answer(&self, call: LockCall, owner: Option<&LockOwner>) -> Result<(), Error> {
        self.calls.lock().unwrap().push((call, owner.copied()));
        (self.before_answer)(call).await
    }

    fn count(&self, call: LockCall) -> usize {
        self.calls
            .lock()
            .unwrap()
            .iter()
            .filter(|(made, _)| *made == call)
            .count()
    }
}

#[async_trait]
impl LockService for TestLocks {
    fn name(&self) -> &'static str {
        "test"
    }

    async fn acquire(&self, request: &LockRequest, _: &Attempt) -> Result<Lock, Error> {
        let term = Term::new(Moment::now(), request.ttl);
        let number = self
            .next_number
            .as_ref()
            .map(|next| next.fetch_add(1, Ordering::Relaxed));
        self.answer(LockCall::Acquire, Some(&request.owner)).await?;
        Ok(Lock { number, term })
    }

    async fn renew(&self, _: &FenceName, owner: &LockOwner, _: RequestTimeout) -> Result<Term, Error> {
        let sent = Moment::now();
        self.answer(LockCall::Renew, Some(owner)).await?;
        Ok(Term::new(sent, LONG_TTL))
    }

    async fn release(&self, _: &FenceName, owner: &LockOwner, _: RequestTimeout) -> Result<bool, Error> {
        self.answer(LockCall::Release, Some(owner)).await.map(|()| true)
    }

    async fn abandon(&self, request: &LockRequest, _: RequestTimeout) -> Result<(), Error> {
        self.answer(LockCall::Release, Some(&request.owner)).await
    }
}

#[async_trait]
impl LockServiceAdmin for TestLocks {
    async fn servers(&self) -> Vec<Server> {
        Vec::new()
    }

    async fn force_release(&self, _: &FenceName, _: &DatabaseId) -> Result<(), Error> {
        self.answer(LockCall::ForceRelease, None).await
    }

    async fn status(&self, _: &FenceName, _: RequestTimeout) -> Result<LockStatus, Error> {
        Ok(LockStatus::default())
    }
}

pub fn nothing() -> BeforeAnswer {
    Box::new(|_| Box::pin(async { Ok(()) }))
}

/// Runs `event` before the first lock is handed out.
fn at_first_lock(event: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static) -> BeforeAnswer {
    let is_first = AtomicBool::new(true);
    Box::new(move |call| {
        let event = (call == LockCall::Acquire && is_first.swap(false, Ordering::Relaxed)).then(&event);
        Box::pin(async move {
            if let Some(event) = event {
                event.await;
            }
            Ok(())
        })
    })
}

fn options() -> AcquireOptions {
    AcquireOptions {
        ttl: LONG_TTL,
        ..AcquireOptions::default()
    }
}

/// Options of a lease that is left to expire.
fn expiring() -> AcquireOptions {
    AcquireOptions {
        ttl: SHORT_TTL,
        ..AcquireOptions::default()
    }
}

async fn backends() -> [Backend; 2] {
    [Backend::sqlite().await, Backend::postgres().await]
}

#[tokio::test]
async fn token_has_the_number_of_the_lock_or_the_next_one() {
    for backend in backends().await {
        // 5 rises; a service that lost its history begins again below; the last one has no numbers.
        for (number, expected) in [
            (Some(5), 5),
            (Some(7), 7),
            (Some(1), 8),
            (Some(8), 9),
            (None, 10),
            (Some(1 << 62), 1 << 62),
        ] {
            let locks = TestLocks::new(number, nothing()).with(&backend);
            let grant = locks.acquire_grant(&name("f"), options()).await.unwrap();
            assert_eq!(grant.token.number(), expected, "{number:?}");
            backend.put("f", &grant.token, "k", "x").await.unwrap();
            locks.release(&name("f"), &grant.token).await.unwrap();
        }
    }
}

/// The caller repeats its request, because the answer was lost. The lock service returns the lock that it has.
#[tokio::test]
async fn repeated_request_gets_the_same_token() {
    for backend in backends().await {
        // Numbers that rise, that went back, and none.
        for number in [Some(100), Some(1), None] {
            let options = AcquireOptions {
                nonce: Some(Nonce::random()),
                ..options()
            };
            let acquire = async || {
                let locks = TestLocks::new(number, nothing()).with(&backend);
                locks
                    .acquire_grant(&name("f"), options.clone())
                    .await
                    .unwrap()
                    .token
            };
            let token = acquire().await;
            assert_eq!(acquire().await, token, "{number:?}");
            backend.put("f", &token, "k", "x").await.unwrap();
        }
    }
}

/// The database grants leases now, and a client still has one from the lock service before.
#[tokio::test]
async fn lock_service_can_be_changed() {
    for backend in backends().await {
        let (before, now, f) = (
            TestLocks::new(None, nothing()).with(&backend),
            &backend.locks,
            name("f"),
        );
        let old = before.acquire_grant(&f, AcquireOptions::default()).await.unwrap();
        let refused = now.acquire_grant(&f, options()).await.unwrap_err();
        assert!(matches!(refused, Error::Held { .. }), "{refused}");
        backend.put("f", &old.token, "k", "x").await.unwrap();
        // Its holder learns of the change at the next renewal, and acquires again.
        let renewed = now.renew(&f, &old.token).await;
        assert!(matches!(renewed, Err(Error::LeaseLost)), "{renewed:?}");
        let next = now.acquire_grant(&f, options()).await.unwrap();
        now.release(&f, &next.token).await.unwrap();
        // The holder has crashed. So has the next one, and the lock service is changed back.
        let crashed = before.acquire_grant(&f, expiring()).await.unwrap();
        let waiting = || AcquireOptions {
            wait: CONDITION_TIMEOUT,
            ..expiring()
        };
        let next = now.acquire_grant(&f, waiting()).await.unwrap();
        assert!(crashed.term.deadline.has_passed());
        before.acquire_grant(&f, waiting()).await.unwrap();
        assert!(next.term.deadline.has_passed());
    }
}

/// The database does not learn when the lock behind a plain `take` ends.
#[tokio::test]
async fn token_without_a_time_is_waited_for_by_the_database_only() {
    let backend = Backend::postgres().await;
    let (f, mut session) = (name("f"), backend.session().await);
    let plain = session.take("f").await;
    let waiting = |wait| AcquireOptions { wait, ..options() };
    let give_up = Moment::now() + SHORT_TTL;
    let refused = backend
        .locks
        .acquire_grant(&f, waiting(SHORT_TTL))
        .await
        .unwrap_err();
    assert!(
        give_up.has_passed() && refused.to_string().contains("force"),
        "{refused}"
    );
    let (next, _) = tokio::join!(
        backend.locks.acquire_grant(&f, waiting(CONDITION_TIMEOUT)),
        async {
            tokio::time::sleep(SHORT_TTL / 2).await;
            session.call("release", "f", &plain).await
        }
    );
    backend.locks.release(&f, &next.unwrap().token).await.unwrap();
    // Its holder may have shared this lock service, and crashed.
    session.take("f").await;
    TestLocks::new(None, nothing())
        .with(&backend)
        .acquire_grant(&f, options())
        .await
        .unwrap();
}

/// Otherwise a client of another service would get the fence before the new deadline.
#[tokio::test]
async fn repeated_request_extends_the_time_in_the_row() {
    for backend in backends().await {
        for (fence, number) in [(name("numbered"), Some(100)), (name("unnumbered"), None)] {
            let options = AcquireOptions {
                nonce: Some(Nonce::random()),
                ..AcquireOptions::default()
            };
            let acquire = async || {
                TestLocks::new(number, nothing())
                    .with(&backend)
                    .acquire_grant(&fence, options.clone())
                    .await
                    .unwrap()
            };
            let first = acquire().await;
            tokio::time::sleep(SHORT_TTL).await;
            let repeated = acquire().await;
            assert_eq!(repeated.token, first.token);
            let noted = backend
                .locks
                .status(&fence)
                .await
                .unwrap()
                .holder
                .unwrap()
                .expires_in
                .unwrap();
            assert!(
                noted + Duration::from_millis(2) >= repeated.term.deadline.remaining(),
                "{fence}: {noted:?}"
            );
        }
    }
}

#[tokio::test]
async fn leases_of_another_service_are_extended_in_batches() {
    let backend = Backend::postgres().await;
    let locks = TestLocks::new(None, nothing()).with(&backend);
    let mut grants = Vec::new();
    for number in 0..50 {
        let fence = name(&format!("f{number}"));
        grants.push(
            locks
                .acquire_grant(&fence, AcquireOptions::default())
                .await
                .unwrap(),
        );
    }
    let mut session = backend.session().await;
    session
        .must("update fencegate.current_token set expires_at = now()")
        .await;
    for renewed in join_all(grants.iter().map(|grant| locks.renew(&grant.fence, &grant.token))).await {
        renewed.unwrap();
    }
    session.until("select bool_and(held) from fencegate.fences").await;
    let commits = session
        .text("select count(distinct xmin::text) from fencegate.current_token")
        .await;
    assert!(commits.parse::<u32>().unwrap() <= 5, "{commits} commits");
}

/// The lock service hands the same lock to two clients.
#[tokio::test]
async fn of_two_holders_of_one_lock_at_most_one_writes() {
    for backend in backends().await {
        for number in [Some(100), None] {
            let clients: Vec<_> = (0..4)
                .map(|_| {
                    let locks = TestLocks::new(number, nothing()).with(&backend);
                    tokio::spawn(async move { locks.acquire_grant(&name("f"), options()).await })
                })
                .collect();
            let mut grants = Vec::new();
            for client in clients {
                grants.extend(client.await.unwrap());
            }
            let mut writers = 0;
            for grant in grants {
                writers += usize::from(backend.put("f", &grant.token, "k", "x").await.is_ok());
            }
            assert_eq!(writers, 1);
        }
    }
}

/// The secret is computed by the client for the lock service, and by the database for the token.
#[tokio::test]
async fn lock_has_the_owner_that_follows_from_the_token() {
    for backend in backends().await {
        let service = TestLocks::new(Some(1), nothing());
        let locks = service.with(&backend);
        let grant = locks.acquire_grant(&name("f"), options()).await.unwrap();
        backend.put("f", &grant.token, "k", "x").await.unwrap();
        locks.renew(&name("f"), &grant.token).await.unwrap();
        locks.release(&name("f"), &grant.token).await.unwrap();
        let calls = service.calls.lock().unwrap().clone();
        let owner = calls[0].1;
        assert!(owner.is_some());
        assert_eq!(
            calls,
            [
                (LockCall::Acquire, owner),
                (LockCall::Renew, owner),
                (LockCall::Release, owner)
            ]
        );
    }
}

/// An operator releases the fence by force while it is being acquired: this client's lock, or only the last holder's lease.
#[tokio::test]
async fn force_release_between_lock_and_exchange_makes_the_client_check_its_lock() {
    for backend in backends().await {
        for (is_lock_released, acquisitions) in [(true, 2), (false, 1)] {
            let (fences, is_first) = (backend.locks.fences().clone(), AtomicBool::new(true));
            let before_answer: BeforeAnswer = Box::new(move |call| {
                let fences = fences.clone();
                let is_first = call == LockCall::Acquire && is_first.swap(false, Ordering::Relaxed);
                Box::pin(async move {
                    if is_first {
                        fences
                            .force_release(&name("f"), None, &Default::default())
                            .await
                            .unwrap();
                    }
                    match call == LockCall::Renew && is_lock_released {
                        true => Err(Error::LeaseLost),
                        false => Ok(()),
                    }
                })
            });
            let service = TestLocks::new(Some(1), before_answer);
            let grant = service
                .with(&backend)
                .acquire_grant(&name("f"), options())
                .await
                .unwrap();
            assert_eq!(service.count(LockCall::Acquire), acquisitions);
            assert_eq!(service.count(LockCall::Release), acquisitions - 1);
            backend.put("f", &grant.token, "k", "x").await.unwrap();
        }
    }
}

#[tokio::test]
async fn restart_of_postgres_between_lock_and_exchange_makes_the_acquisition_begin_again() {
    let mut backend = Backend::postgres().await;
    let server = Arc::new(tokio::sync::Mutex::new(backend.postgres.take().unwrap()));
    let restarted = server.clone();
    let event = at_first_lock(move || {
        let server = restarted.clone();
        Box::pin(async move { server.lock().await.restart().await })
    });
    let service = TestLocks::new(Some(1), event);
    let grant = service
        .with(&backend)
        .acquire_grant(&name("f"), options())
        .await
        .unwrap();
    assert_eq!(
        (service.count(LockCall::Acquire), service.count(LockCall::Release)),
        (2, 1)
    );
    backend.put("f", &grant.token, "k", "x").await.unwrap();
}

/// The client is paused until its lock has expired and another client has the fence.
#[tokio::test]
async fn client_that_was_paused_does_not_displace_a_newer_holder() {
    for backend in backends().await {
        let (sender, mut newer) = tokio::sync::mpsc::unbounded_channel();
        let locks = TestLocks::new(Some(100), nothing()).with(&backend);
        let event = at_first_lock(move || {
            let (locks, sender) = (locks.clone(), sender.clone());
            Box::pin(async move {
                tokio::time::sleep(SHORT_TTL).await;
                let grant = locks.acquire_grant(&name("f"), options()).await.unwrap();
                sender.send(grant.token).unwrap();
            })
        });
        // Another client holds the lock by now.
        let is_held = AtomicBool::new(false);
        let before_answer: BeforeAnswer = Box::new(move |call| {
            if call == LockCall::Acquire && is_held.swap(true, Ordering::Relaxed) {
                return Box::pin(async {
                    Err(Error::Held {
                        fence: name("f"),
                        holder: None,
                    })
                });
            }
            event(call)
        });
        let paused = TestLocks::new(Some(50), before_answer).with(&backend);
        let error = paused.acquire_grant(&name("f"), expiring()).await.unwrap_err();
        assert!(matches!(error, Error::Held { .. }), "{error}");
        backend
            .put("f", &newer.recv().await.unwrap(), "k", "x")
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn lock_that_expired_before_the_exchange_gives_no_lease() {
    for backend in backends().await {
        let service = TestLocks::new(
            Some(1),
            Box::new(|call| {
                Box::pin(async move {
                    if call == LockCall::Acquire {
                        tokio::time::sleep(SHORT_TTL + Duration::from_millis(10)).await;
                    }
                    Ok(())
                })
            }),
        );
        let error = service
            .with(&backend)
            .acquire_grant(&name("f"), expiring())
            .await
            .unwrap_err();
        assert!(matches!(error, Error::LockServiceUnavailable { .. }), "{error}");
        assert_eq!(service.count(LockCall::Acquire), service.count(LockCall::Release));
    }
}

/// The lock service answered, and the database does not.
#[tokio::test]
async fn failed_exchange_releases_the_lock_unless_the_caller_will_repeat_it() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("alter function fencegate.prepare_handover rename to prepare_nothing")
        .await;
    for (nonce, releases) in [(None, 1), (Some(Nonce::random()), 0)] {
        let service = TestLocks::new(Some(1), nothing());
        let error = service
            .with(&backend)
            .acquire_grant(&name("f"), AcquireOptions { nonce, ..options() })
            .await
            .unwrap_err();
        assert!(matches!(error, Error::Database(_)), "{error}");
        wait_for_releases().await;
        assert_eq!(service.count(LockCall::Release), releases);
    }
}

/// The lock and the token of an unused lease are released at the same time, as those of a `Lease` are. So the
/// next client may have the fence before the database handles the release.
#[tokio::test]
async fn release_leaves_a_faster_successor_alone() {
    for backend in backends().await {
        let locks = TestLocks::new(Some(1), nothing()).with(&backend);
        let acquire = async || locks.acquire_grant(&name("f"), options()).await.unwrap().token;
        let (old, next) = (acquire().await, acquire().await);
        assert!(
            locks.release_as(&name("f"), &old, true).await.unwrap(),
            "it had the lock until then"
        );
        backend.put("f", &old, "k", "old").await.unwrap_err();
        backend.put("f", &next, "k", "next").await.unwrap();
    }
}

#[tokio::test]
async fn token_is_released_even_if_the_lock_service_fails() {
    for backend in backends().await {
        let service = TestLocks::new(
            Some(1),
            Box::new(|call| {
                Box::pin(async move {
                    match call {
                        LockCall::Release => Err(Error::LeaseLost),
                        _ => Ok(()),
                    }
                })
            }),
        );
        let locks = service.with(&backend);
        let token = locks.acquire_grant(&name("f"), options()).await.unwrap().token;
        locks.release(&name("f"), &token).await.unwrap_err();
        backend.put("f", &token, "k", "late").await.unwrap_err();
    }
}

/// The database ended the lease; the holder need not wait for its own lock.
#[tokio::test]
async fn renewal_of_a_replaced_token_is_lost_and_releases_the_lock() {
    for backend in backends().await {
        let service = TestLocks::new(Some(1), nothing());
        let locks = service.with(&backend);
        let grant = locks.acquire_grant(&name("f"), options()).await.unwrap();
        backend
            .locks
            .fences()
            .force_release(&name("f"), None, &Default::default())
            .await
            .unwrap();
        // A renewal succeeds if the database does not answer within a quarter of a second.
        eventually(CONDITION_TIMEOUT, async || {
            matches!(locks.renew(&name("f"), &grant.token).await, Err(Error::LeaseLost))
        })
        .await;
        assert_eq!(service.count(LockCall::Release), 1);
    }
}

#[tokio::test]
async fn slow_database_does_not_end_a_lease() {
    let backend = Backend::postgres().await;
    let locks = TestLocks::new(Some(1), nothing()).with(&backend);
    let grant = locks.acquire_grant(&name("f"), options()).await.unwrap();
    let mut session = backend.session().await;
    session.must("begin; lock table fencegate.current_token").await;
    locks.renew(&name("f"), &grant.token).await.unwrap();
    session.must("commit").await;
    backend.put("f", &grant.token, "k", "x").await.unwrap();
}

#[tokio::test]
async fn force_release_ends_the_lock_before_the_token() {
    for backend in backends().await {
        let store = backend.store.clone();
        let token = Arc::new(Mutex::new(None));
        let writes = token.clone();
        let service = TestLocks::new(
            Some(1),
            Box::new(move |call| {
                let (store, token) = (store.clone(), writes.lock().unwrap().clone());
                Box::pin(async move {
                    if let (LockCall::ForceRelease, Some(token)) = (call, token) {
                        store
                            .write(testkit::backend::put("f", &token, "k", "x"))
                            .await
                            .expect("the token is still current");
                    }
                    Ok(())
                })
            }),
        );
        let locks = service.with(&backend);
        let grant = locks.acquire_grant(&name("f"), options()).await.unwrap();
        *token.lock().unwrap() = Some(grant.token.clone());
        locks.force_release(&name("f"), None).await.unwrap();
        assert_eq!(service.count(LockCall::ForceRelease), 1);
        backend.assert_stale("f", &grant.token, "k").await;
    }
}

#[tokio::test]
async fn slow_renewal_through_a_gateway_of_etcd_keeps_a_lease_of_the_database() {
    let backend = Backend::postgres_and_etcd().await;
    let mut session = backend.session().await;
    let token = session.acquire("f").await;
    session.must("begin; lock table fencegate.current_token").await;
    let fence = name("f");
    let (renewed, _) = tokio::join!(
        backend.locks.renew(&fence, &token),
        session.must("select pg_sleep(1.5); commit")
    );
    renewed.unwrap();
}
