//! Network faults between a client and its lock service: a proxy resets connections, holds data back, and drops replies.
//!
//! In each case the client gets a lease or a clear error, and no lock stays without a holder. Redlock has its
//! own tests in `tests/lock_services/redlock`, because it has several servers.

mod cases;

use std::time::Duration;

use fencegate::{AcquireOptions, Locks, connect};
use testkit::{Backend, Proxy, eventually::CONDITION_TIMEOUT};

/// A lock service with a client behind a proxy, and a client that reaches it directly.
pub struct ProxiedLockService {
    pub through: Locks,
    pub direct: Locks,
    pub proxy: Proxy,
    /// A short TTL that the service grants as it is.
    pub ttl: Duration,
    pub server: RestartableServer,
    _backend: Backend,
}

pub enum RestartableServer {
    Postgres(testkit::Postgres),
    Etcd(testkit::Etcd),
    Redis(testkit::Redis),
    ZooKeeper(testkit::ZooKeeper),
}

/// With this TTL, a lock that is left behind fails the test.
pub const LONG_TTL: Duration = Duration::from_secs(3600);

/// The proxy finds requests by this name, which no protocol contains by itself.
pub const FENCE_NAME: &str = "contested-fence";

impl ProxiedLockService {
    /// Options of an acquisition that waits.
    pub fn waiting(&self, ttl: Duration) -> AcquireOptions {
        AcquireOptions {
            ttl,
            wait: CONDITION_TIMEOUT,
            ..AcquireOptions::default()
        }
    }

    /// Opens all connections before the first fault.
    async fn warm_up(self) -> Self {
        for locks in [&self.through, &self.direct] {
            let grant = locks
                .acquire_grant(&testkit::backend::name(FENCE_NAME), self.waiting(LONG_TTL))
                .await
                .unwrap();
            locks.release(&grant.fence, &grant.token).await.unwrap();
        }
        self
    }
}

impl RestartableServer {
    pub async fn restart(&mut self) {
        match self {
            Self::Postgres(server) => server.restart().await,
            Self::Etcd(server) => server.restart().await,
            Self::Redis(server) => server.restart().await,
            Self::ZooKeeper(server) => server.restart().await,
        }
    }
}

macro_rules! fault_injection {
    (@service $(#[$attribute:meta])* $service:ident { $($case:ident)* }) => {
        $(#[$attribute])*
        mod $service {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $case() {
                    super::cases::$case(super::start::$service().await.warm_up().await).await;
                }
            )*
        }
    };
    ($($(#[$attribute:meta])* $service:ident)* : $cases:tt) => {
        $(fault_injection! { @service $(#[$attribute])* $service $cases })*
    };
}

fault_injection! {
    postgres
    etcd
    redis
    zookeeper
    : {
        connection_is_cut_during_an_acquisition
        connection_is_cut_during_a_renewal
        connection_is_cut_during_a_release
        reply_to_a_request_is_lost
        acquisition_is_dropped_while_the_server_is_silent
        acquisition_is_dropped_while_the_server_is_unreachable
        free_fence_is_not_held_while_the_server_is_silent
        server_is_silent_for_five_seconds
        expired_lease_behind_a_silent_network_is_not_renewed
        server_is_restarted
    }
}

mod start {
    use super::*;

    pub async fn postgres() -> ProxiedLockService {
        let server = testkit::Postgres::start().await;
        let backend = Backend::at(&server.url()).await;
        let proxy = Proxy::start(format!("127.0.0.1:{}", server.port())).await;
        ProxiedLockService {
            through: connect(&format!("postgres://postgres@{}/postgres", proxy.addr()), None)
                .await
                .unwrap(),
            direct: backend.locks.clone(),
            proxy,
            ttl: Duration::from_secs(1),
            server: RestartableServer::Postgres(server),
            _backend: backend,
        }
    }

    pub async fn etcd() -> ProxiedLockService {
        let server = testkit::Etcd::builder().quick().start().await;
        with_service(&server.endpoint(), "etcd", RestartableServer::Etcd(server)).await
    }

    pub async fn redis() -> ProxiedLockService {
        let server = testkit::Redis::builder().durable().start().await;
        with_service(&server.endpoint(), "redis", RestartableServer::Redis(server)).await
    }

    pub async fn zookeeper() -> ProxiedLockService {
        let server = testkit::ZooKeeper::start().await;
        with_service(
            &server.endpoint(),
            "zookeeper",
            RestartableServer::ZooKeeper(server),
        )
        .await
    }

    async fn with_service(endpoint: &str, scheme: &str, server: RestartableServer) -> ProxiedLockService {
        let backend = Backend::with_locks(&format!("{scheme}://{endpoint}")).await;
        let proxy = Proxy::start(endpoint).await;
        ProxiedLockService {
            through: connect(&backend.url, Some(&format!("{scheme}://{}", proxy.addr())))
                .await
                .unwrap(),
            direct: backend.locks.clone(),
            proxy,
            ttl: Duration::from_secs(2),
            server,
            _backend: backend,
        }
    }
}
