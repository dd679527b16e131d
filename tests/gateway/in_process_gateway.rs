//! Gateways that run in the test's process, with a real database and lock service.

use std::{sync::Arc, time::Duration};

use fencegate::Locks;
use fencegate_gateway::{
    http::{self as gateway, Config, ServeError},
    store::Store,
};
use tempfile::TempDir;
use testkit::{Etcd, Postgres, Proxy, ZooKeeper, eventually::CONDITION_TIMEOUT, gateway::HttpClient};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;

/// Runs each test with SQLite, with Postgres, and with Postgres and locks in etcd.
macro_rules! on_every_store {
    ($($test:ident)*) => {
        $(on_stores! { $test sqlite postgres etcd })*
    };
}

/// Runs each test with SQLite and with Postgres: for behaviour that does not depend on where the lock is.
macro_rules! on_every_database {
    ($($test:ident)*) => {
        $(on_stores! { $test sqlite postgres })*
    };
}

macro_rules! on_stores {
    ($test:ident $($store:ident)*) => {
        mod $test {
            use crate::in_process_gateway::GatewayBackend;

            $(#[tokio::test]
            async fn $store() {
                super::$test(GatewayBackend::$store().await).await;
            })*
        }
    };
}

/// A database and a lock service.
pub struct GatewayBackend {
    /// URL of the database.
    pub store: String,
    /// URL of the lock service; `None` if the database itself grants leases.
    pub locks: Option<String>,
    /// A short TTL that the lock service grants as it is.
    pub ttl: &'static str,
    pub postgres: Option<Postgres>,
    pub etcd: Option<Etcd>,
    pub zookeeper: Option<ZooKeeper>,
    _folder: Option<TempDir>,
}

impl GatewayBackend {
    pub async fn sqlite() -> Self {
        let folder = testkit::folder("gateway");
        Self {
            store: format!("sqlite:{}", folder.path().join("store.db").display()),
            locks: None,
            ttl: "600ms",
            postgres: None,
            etcd: None,
            zookeeper: None,
            _folder: Some(folder),
        }
    }

    pub async fn postgres() -> Self {
        Self::on(Postgres::builder().migrated().start().await).await
    }

    /// Everything in this Postgres server.
    pub async fn on(server: Postgres) -> Self {
        Self {
            store: server.url(),
            postgres: Some(server),
            ..Self::sqlite().await
        }
    }

    /// Records in Postgres, locks in etcd.
    pub async fn etcd() -> Self {
        let (backend, etcd) = tokio::join!(Self::postgres(), Etcd::builder().quick().start());
        Self {
            locks: Some(format!("etcd://{}", etcd.endpoint())),
            ttl: "1s",
            etcd: Some(etcd),
            ..backend
        }
    }

    /// Records in SQLite, locks in ZooKeeper.
    pub async fn zookeeper() -> Self {
        let (backend, zookeeper) = tokio::join!(Self::sqlite(), ZooKeeper::start());
        Self {
            locks: Some(format!("zookeeper://{}", zookeeper.endpoint())),
            ttl: "2s",
            zookeeper: Some(zookeeper),
            ..backend
        }
    }

    pub async fn gateway(&self) -> InProcessGateway {
        self.gateway_with(|_| ()).await
    }

    /// Starts a gateway with other settings than the default ones.
    pub async fn gateway_with(&self, configure: impl FnOnce(&mut Config)) -> InProcessGateway {
        let mut config = Config::default();
        configure(&mut config);
        InProcessGateway::start(&self.store, self.locks.as_deref(), config).await
    }

    /// Starts a proxy before the database. Returns it, and the URL of the database that leads through it.
    pub async fn database_proxy(&self) -> (Proxy, String) {
        let port = self.postgres.as_ref().unwrap().port();
        let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
        let url = format!("postgres://postgres@{}/postgres", proxy.addr());
        (proxy, url)
    }

    pub async fn client(&self) -> HttpClient {
        self.gateway().await.client()
    }

    /// Name of the lock service in answers.
    pub fn lock_service(&self) -> &str {
        let url = self.locks.as_ref().unwrap_or(&self.store);
        url.split(':').next().unwrap()
    }
}

/// Starts a gateway with an SQLite file, which lasts as long as the test.
pub async fn sqlite_gateway(configure: impl FnOnce(&mut Config)) -> InProcessGateway {
    let backend = GatewayBackend::sqlite().await;
    let gateway = backend.gateway_with(configure).await;
    tokio::spawn(async move {
        let _backend = backend;
        std::future::pending::<()>().await;
    });
    gateway
}

/// Returns a client of a gateway with an SQLite file.
pub async fn sqlite_client() -> HttpClient {
    sqlite_gateway(|_| ()).await.client()
}

/// A gateway in the test's process, with its own connections. Dropping it does not stop it.
pub struct InProcessGateway {
    pub port: u16,
    /// The shutdown signal.
    pub shutdown: CancellationToken,
    pub serving: JoinHandle<Result<(), ServeError>>,
}

impl InProcessGateway {
    /// Migrates the database first, if it needs that and answers.
    pub async fn start(store: &str, locks: Option<&str>, config: Config) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self::start_at(listener, store, locks, config).await
    }

    pub async fn start_at(listener: TcpListener, store: &str, locks: Option<&str>, config: Config) -> Self {
        let (locks, store) = fencegate_gateway::open(store, locks).await.unwrap();
        if store.check().await.is_err() {
            let _ = store.migrate().await;
        }
        Self::serve(listener, locks, store, config)
    }

    pub fn serve(listener: TcpListener, locks: Locks, store: Arc<dyn Store>, config: Config) -> Self {
        let (port, shutdown) = (listener.local_addr().unwrap().port(), CancellationToken::new());
        let signal = shutdown.clone().cancelled_owned();
        Self {
            port,
            shutdown,
            serving: tokio::spawn(gateway::serve(listener, signal, locks, store, config)),
        }
    }

    pub fn client(&self) -> HttpClient {
        HttpClient::new(self.port)
    }

    /// Waits until the gateway has shut down.
    pub async fn ended(self) {
        let ended = tokio::time::timeout(CONDITION_TIMEOUT, self.serving).await;
        ended.expect("the gateway ends").unwrap().unwrap();
    }
}

/// A timeout for settings of the gateway, short enough to wait for.
pub const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
