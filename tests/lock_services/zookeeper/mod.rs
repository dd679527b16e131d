//! ZooKeeper's own behaviour: its znodes, sessions and queues, and a network that fails in between.

mod adoption;
mod lost_responses;
mod queue;
mod sessions;
mod tls_and_logins;
mod url;
mod znodes;

use std::{sync::Arc, time::Duration};

use fencegate::{
    AcquireOptions, Error, FenceName, LockStatus, Locks,
    internal::{lease::LeaseGrant, lock::LockService},
};
use tempfile::TempDir;
use testkit::{
    Proxy, ZooKeeper, eventually,
    eventually::{CONDITION_TIMEOUT, in_time},
};
use tokio::task::JoinHandle;
use zookeeper_client::{Acls, Client, CreateMode};

/// With this TTL, a lock that is left behind fails the test.
const LONG_TTL: Duration = Duration::from_secs(60);

/// Path of the queue for the fence `f`.
const QUEUE_PATH: &str = "/fencegate/locks/f";

/// A ZooKeeper server, and a file for the fences.
struct Ensemble {
    server: ZooKeeper,
    folder: TempDir,
}

impl Ensemble {
    async fn start() -> Self {
        Self::with(ZooKeeper::start().await)
    }

    fn with(server: ZooKeeper) -> Self {
        Self {
            server,
            folder: testkit::folder("zookeeper-locks"),
        }
    }

    /// A client with its own sessions, as a process has them.
    async fn process(&self) -> Locks {
        self.process_at(self.server.endpoint()).await
    }

    /// A client that reaches the server at another address, or with a login.
    async fn process_at(&self, address: impl std::fmt::Display) -> Locks {
        let store = format!("sqlite:{}", self.folder.path().join("fences.db").display());
        let (locks, store) = fencegate_gateway::open(&store, Some(&format!("zookeeper://{address}")))
            .await
            .unwrap();
        store.migrate().await.unwrap();
        locks
    }

    /// A session of a program that does not use fencegate.
    async fn session(&self) -> Client {
        Client::connector()
            .with_session_timeout(LONG_TTL)
            .connect(&self.server.endpoint())
            .await
            .unwrap()
    }
}

/// Options of an acquisition that tries once.
fn once(ttl: Duration) -> AcquireOptions {
    AcquireOptions {
        ttl,
        label: "worker-7".into(),
        ..AcquireOptions::default()
    }
}

/// Options of an acquisition that waits.
fn waiting(ttl: Duration) -> AcquireOptions {
    AcquireOptions {
        wait: CONDITION_TIMEOUT * 2,
        ..once(ttl)
    }
}

fn fence() -> FenceName {
    "f".parse().unwrap()
}

/// Acquires the fence `f`, without renewing it.
async fn acquire(locks: &Locks, options: AcquireOptions) -> Result<LeaseGrant, Error> {
    locks.acquire_grant(&fence(), options).await
}

/// Acquires the fence `f` in the background.
fn spawn_acquire(locks: &Locks, options: AcquireOptions) -> JoinHandle<Result<LeaseGrant, Error>> {
    let locks = locks.clone();
    tokio::spawn(async move { acquire(&locks, options).await })
}

async fn release(locks: &Locks, grant: &LeaseGrant) {
    locks.release(&grant.fence, &grant.token).await.unwrap();
}

/// Renews a lease until the server answers.
async fn renew(locks: &Locks, grant: &LeaseGrant) -> Result<(), Error> {
    let mut renewed = Ok(());
    eventually(CONDITION_TIMEOUT, async || {
        renewed = locks.renew(&grant.fence, &grant.token).await.map(drop);
        !renewed.as_ref().is_err_and(Error::is_retryable)
    })
    .await;
    renewed
}

fn service(locks: &Locks) -> &Arc<dyn LockService> {
    locks.service().unwrap()
}

/// Creates the queue of the fence `f`, so that the server does not delete it while it is empty.
async fn create_queue(session: &Client) {
    let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
    session.mkdir(QUEUE_PATH, &options).await.unwrap();
}

/// Creates an external lock's znode in the queue of the fence `f`, named as kazoo does. Returns its path and `czxid`.
async fn create_external_lock(session: &Client) -> (String, i64) {
    create_queue(session).await;
    let path = format!("{QUEUE_PATH}/{}__lock__", uuid::Uuid::new_v4().simple());
    let options = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    let (_, sequence) = session.create(&path, b"", &options).await.unwrap();
    let path = format!("{path}{sequence}");
    let czxid = session.check_stat(&path).await.unwrap().unwrap().czxid;
    (path, czxid)
}

/// Waits until the queue of the fence `f` has this length.
async fn queue_has(session: &Client, length: usize) {
    eventually(CONDITION_TIMEOUT, async || {
        match session.list_children(QUEUE_PATH).await {
            Ok(names) => names.len() == length,
            Err(_) => length == 0,
        }
    })
    .await;
}
