//! A program that locks with another library, and fencegate: their locks exclude each other.

use std::{any::Any, process::Stdio, sync::Arc, time::Duration};

use fencegate::{
    Error,
    internal::{
        lock::{LockRequest, LockService, RequestTimeout},
        types::token::LockOwner,
    },
};
use fencegate_gateway::store::{Change, Condition, StoreError, Value, Write};
use testkit::{LockCalls, backend::name, eventually, eventually::CONDITION_TIMEOUT};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

const LONG_TTL: Duration = Duration::from_secs(60);

/// A program that locks with another library. It reads commands line by line: `acquire LOCK SECONDS_TO_WAIT`, `release`, `sequence`.
pub struct ExternalClient {
    commands: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

/// A lock server that fencegate and another program use.
pub struct SharedLock {
    pub ours: Arc<dyn LockService>,
    pub theirs: ExternalClient,
    /// The other library's name of the lock that belongs to the fence `a`.
    pub lock: String,
    /// URL of the lock service.
    pub url: String,
    pub _server: Box<dyn Any>,
}

/// Defines a module with all cases for each function that returns a [`SharedLock`].
macro_rules! interop_cases {
    ($($shared_lock:ident)*) => {
        $(
            mod $shared_lock {
                #[tokio::test]
                async fn external_lock_excludes_leases() {
                    crate::interop::external_client::external_lock_excludes_leases(super::$shared_lock().await).await;
                }

                #[tokio::test]
                async fn lease_excludes_external_locks() {
                    crate::interop::external_client::lease_excludes_external_locks(super::$shared_lock().await).await;
                }

                #[tokio::test]
                async fn both_take_turns_under_contention() {
                    crate::interop::external_client::both_take_turns_under_contention(super::$shared_lock().await).await;
                }

                #[tokio::test]
                async fn number_of_an_external_lock_writes_while_it_lasts() {
                    crate::interop::external_client::number_of_an_external_lock_writes_while_it_lasts(super::$shared_lock().await).await;
                }
            }
        )*
    };
}
pub(crate) use interop_cases;

impl ExternalClient {
    pub fn start(mut command: Command) -> Self {
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut process = command.spawn().unwrap();
        Self {
            commands: process.stdin.take().unwrap(),
            answers: BufReader::new(process.stdout.take().unwrap()).lines(),
            _process: process,
        }
    }

    pub async fn tell(&mut self, command: &str) {
        self.commands
            .write_all(format!("{command}\n").as_bytes())
            .await
            .unwrap();
    }

    pub async fn answer(&mut self) -> String {
        self.answers
            .next_line()
            .await
            .unwrap()
            .expect("the program still runs")
    }

    pub async fn ask(&mut self, command: &str) -> String {
        self.tell(command).await;
        self.answer().await
    }
}

/// A request of a new owner.
pub fn request(wait: Duration) -> LockRequest {
    let mut owner = [0; 32];
    getrandom::fill(&mut owner).unwrap();
    let mut request = LockRequest::new(name("a"), LockOwner::from(owner), LONG_TTL);
    request.wait = wait;
    request
}

pub async fn external_lock_excludes_leases(shared_lock: SharedLock) {
    let SharedLock {
        ours: locks,
        mut theirs,
        lock,
        _server,
        ..
    } = shared_lock;
    assert_eq!(theirs.ask(&format!("acquire {lock} 30")).await, "acquired");
    match locks.acquire_lock(&request(Duration::ZERO)).await {
        Err(Error::Held {
            holder: Some(holder), ..
        }) => assert!(holder.is_external),
        other => panic!("{other:?}"),
    }
    assert!(matches!(
        locks.force_release(&name("a"), &Default::default()).await,
        Err(Error::ExternalLock(_))
    ));

    let waiter = tokio::spawn({
        let locks = locks.clone();
        async move { locks.acquire_lock(&request(LONG_TTL)).await }
    });
    queue_has_a_waiter(&locks).await;
    assert!(!waiter.is_finished());
    assert_eq!(theirs.ask("release").await, "released");
    waiter.await.unwrap().unwrap();
    assert_eq!(theirs.ask(&format!("acquire {lock} 0")).await, "busy");
}

pub async fn lease_excludes_external_locks(shared_lock: SharedLock) {
    let SharedLock {
        ours: locks,
        mut theirs,
        lock,
        url,
        _server,
    } = shared_lock;
    // Their program may take a while to start, and this test does not renew our lock.
    assert_eq!(theirs.ask(&format!("acquire {lock} 30")).await, "acquired");
    assert_eq!(theirs.ask("release").await, "released");
    let ours = request(Duration::ZERO);
    locks.acquire_lock(&ours).await.unwrap();
    assert_eq!(theirs.ask(&format!("acquire {lock} 0")).await, "busy");
    theirs.tell(&format!("acquire {lock} 30")).await;
    queue_has_a_waiter(&locks).await;
    // In ZooKeeper, each of these renewals replaces the znode that their program watches.
    let folder = testkit::folder("interop");
    let store = format!("sqlite:{}", folder.path().join("store.db").display());
    let other_process = fencegate::connect(&store, Some(&url)).await.unwrap();
    for service in [other_process.service().unwrap(), &locks].repeat(10) {
        service.renew_lock(&ours.fence, &ours.owner).await.unwrap();
    }
    let early = tokio::time::timeout(Duration::from_millis(100), theirs.answer()).await;
    assert!(early.is_err(), "{early:?}");
    locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
    assert_eq!(theirs.answer().await, "acquired");
    assert!(matches!(
        locks.renew_lock(&ours.fence, &ours.owner).await,
        Err(Error::LeaseLost)
    ));
    // A late release does not release their lock.
    locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
    assert!(matches!(
        locks.acquire_lock(&request(Duration::ZERO)).await,
        Err(Error::Held { .. })
    ));
}

pub async fn both_take_turns_under_contention(shared_lock: SharedLock) {
    let SharedLock {
        ours: locks,
        mut theirs,
        lock,
        _server,
        ..
    } = shared_lock;
    let mut last = 0;
    for _ in 0..10 {
        assert_eq!(theirs.ask(&format!("acquire {lock} 30")).await, "acquired");
        let number: i64 = theirs.ask("sequence").await.parse().unwrap();
        assert!(number > last);
        let ours = request(LONG_TTL);
        let (acquired, answer) = tokio::join!(locks.acquire_lock(&ours), async {
            queue_has_a_waiter(&locks).await;
            theirs.ask("release").await
        });
        assert_eq!(answer, "released");
        last = acquired.unwrap().number.unwrap();
        assert!(last > number);
        locks.release_lock(&ours.fence, &ours.owner).await.unwrap();
    }
}

pub async fn number_of_an_external_lock_writes_while_it_lasts(shared_lock: SharedLock) {
    let SharedLock {
        mut theirs,
        lock,
        url,
        _server,
        ..
    } = shared_lock;
    let folder = testkit::folder("interop");
    let store = format!("sqlite:{}", folder.path().join("store.db").display());
    let (locks, store) = fencegate_gateway::open(&store, Some(&url)).await.unwrap();
    store.migrate().await.unwrap();
    let write = async |token: &fencegate::Token| {
        let value = Value {
            bytes: b"x".into(),
            content_type: "text/plain".into(),
        };
        let (fence, key, token) = (name("a"), "k".parse().unwrap(), token.digest());
        store
            .write(Write {
                fence,
                token,
                key,
                change: Change::Put(value),
                condition: Condition::Always,
            })
            .await
    };
    let version = async || {
        store
            .read(&name("a"), &"k".parse().unwrap())
            .await
            .unwrap()
            .unwrap()
            .version
    };
    let assert_stale = async |token: &fencegate::Token| {
        let before = version().await;
        let result = write(token).await;
        let Err(StoreError::Refused(refusal)) = &result else {
            panic!("{result:?}");
        };
        assert_eq!(refusal.reason, fencegate::RefusalReason::Stale);
        assert_eq!(version().await, before);
    };
    let before = locks.try_acquire("a", LONG_TTL).await.unwrap();
    let old_token = before.token().clone();
    write(&old_token).await.unwrap();
    before.release().await.unwrap();

    assert_eq!(theirs.ask(&format!("acquire {lock} 30")).await, "acquired");
    let number = theirs.ask("sequence").await.parse().unwrap();
    let token = locks
        .take_external(&name("a"), number, "their program", RequestTimeout::DEFAULT)
        .await
        .unwrap();
    write(&token).await.unwrap();
    assert_stale(&old_token).await;
    assert_eq!(theirs.ask("release").await, "released");
    let late = locks
        .take_external(&name("a"), number, "their program", RequestTimeout::DEFAULT)
        .await;
    assert!(matches!(late, Err(Error::ExternalLockNotHeld { .. })), "{late:?}");

    let after = locks.try_acquire("a", LONG_TTL).await.unwrap();
    write(after.token()).await.unwrap();
    assert_stale(&token).await;
}

/// Waits until a client waits for the lock.
async fn queue_has_a_waiter(locks: &Arc<dyn LockService>) {
    eventually(CONDITION_TIMEOUT, async || {
        locks
            .lock_status(&name("a"))
            .await
            .is_ok_and(|status| status.waiting == Some(1))
    })
    .await;
}
