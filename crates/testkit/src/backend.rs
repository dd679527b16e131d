//! A database with fencegate's tables, and the lock service that grants its leases.

use std::{sync::Arc, time::Duration};

use fencegate::{AcquireOptions, FenceName, Locks, RefusalReason, Token};
use fencegate_gateway::store::{Change, Condition, Store, StoreError, Value, Write, WriteResult};
use tempfile::TempDir;

/// A database and a lock service.
pub struct Backend {
    pub locks: Locks,
    pub store: Arc<dyn Store>,
    /// The server of the database, if it is Postgres.
    pub postgres: Option<crate::Postgres>,
    pub etcd: Option<crate::Etcd>,
    /// A short TTL that the lock service grants as it is.
    pub ttl: Duration,
    /// URL of the database.
    pub url: String,
    _folder: Option<TempDir>,
}

impl Backend {
    /// Everything in one SQLite file.
    pub async fn sqlite() -> Self {
        let folder = crate::folder("store");
        let url = format!("sqlite:{}", folder.path().join("store.db").display());
        let backend = Self::open(&url, None, Duration::from_millis(600)).await;
        backend.store.migrate().await.unwrap();
        Self {
            _folder: Some(folder),
            ..backend
        }
    }

    /// Everything in one Postgres database.
    pub async fn postgres() -> Self {
        Self::on_new_server(None, Duration::from_millis(600)).await
    }

    /// Everything in this Postgres server.
    pub async fn on(server: crate::Postgres) -> Self {
        let backend = Self::at(&server.url()).await;
        Self {
            postgres: Some(server),
            ..backend
        }
    }

    /// Everything in the Postgres database at this URL.
    pub async fn at(url: &str) -> Self {
        let backend = Self::open(url, None, Duration::from_millis(600)).await;
        backend.store.migrate().await.unwrap();
        if url.starts_with("postgres") {
            apply_defect(url).await;
        }
        backend
    }

    /// Records in Postgres, locks in the service at this URL.
    pub async fn with_locks(locks: &str) -> Self {
        Self::on_new_server(Some(locks), Duration::from_secs(2)).await
    }

    async fn on_new_server(locks: Option<&str>, ttl: Duration) -> Self {
        let server = crate::Postgres::builder().migrated().start().await;
        apply_defect(&server.url()).await;
        let backend = Self::open(&server.url(), locks, ttl).await;
        Self {
            postgres: Some(server),
            ..backend
        }
    }

    /// Records in Postgres, locks in etcd.
    pub async fn postgres_and_etcd() -> Self {
        let etcd = crate::Etcd::start().await;
        let backend = Self::with_locks(&etcd_url(&etcd)).await;
        Self {
            etcd: Some(etcd),
            ..backend
        }
    }

    /// Leaves the schema as it is.
    pub async fn open(url: &str, locks: Option<&str>, ttl: Duration) -> Self {
        let (locks, store) = fencegate_gateway::open(url, locks).await.unwrap();
        Self {
            locks,
            store,
            postgres: None,
            etcd: None,
            ttl,
            url: url.into(),
            _folder: None,
        }
    }

    /// A new pool on the Postgres server.
    pub fn pool(&self) -> sqlx::PgPool {
        sqlx::PgPool::connect_lazy(&self.url).unwrap()
    }

    /// A new connection to the Postgres server.
    pub async fn session(&self) -> crate::Session {
        crate::Session::open(&self.url).await
    }

    /// Acquires a fence without renewing it, waiting until it is free.
    pub async fn grant(&self, fence: &str) -> Token {
        let options = AcquireOptions {
            ttl: self.ttl,
            wait: Duration::from_secs(20),
            ..AcquireOptions::default()
        };
        self.locks
            .acquire_grant(&name(fence), options)
            .await
            .unwrap()
            .token
    }

    /// Writes a text under a token.
    pub async fn put(
        &self,
        fence: &str,
        token: &Token,
        key: &str,
        text: &str,
    ) -> Result<WriteResult, StoreError> {
        self.store.write(put(fence, token, key, text)).await
    }

    /// Asserts that a write is refused because its token is stale, and that the record stays as it is.
    pub async fn assert_stale(&self, fence: &str, token: &Token, key: &str) {
        assert_eq!(self.refusal(fence, token, key).await, RefusalReason::Stale);
    }

    /// Asserts that a write is refused and that the record stays as it is. Returns the reason.
    pub async fn refusal(&self, fence: &str, token: &Token, key: &str) -> RefusalReason {
        let before = self.text(fence, key).await;
        let result = self.put(fence, token, key, "late").await;
        let Err(StoreError::Refused(refusal)) = &result else {
            panic!("token {token} writes, and its lease is over: {result:?}");
        };
        assert_eq!(self.text(fence, key).await, before);
        refusal.reason
    }

    /// Deletes a record under a token.
    pub async fn delete(&self, fence: &str, token: &Token, key: &str) -> Result<WriteResult, StoreError> {
        self.store
            .write(Write {
                change: Change::Delete,
                ..put(fence, token, key, "")
            })
            .await
    }

    /// Returns the text of a record.
    pub async fn text(&self, fence: &str, key: &str) -> Option<String> {
        let record = self
            .store
            .read(&name(fence), &key.parse().unwrap())
            .await
            .unwrap()?;
        Some(String::from_utf8(record.value.bytes).unwrap())
    }
}

/// Exit status of a test process whose defect cannot be applied.
pub const INVALID_DEFECT: i32 = 3;

/// Runs the SQL file that `FENCEGATE_TEST_DEFECT` names, which breaks a function: see
/// `tests/core/defects/mod.rs`.
async fn apply_defect(url: &str) {
    if let Some(file) = std::env::var_os("FENCEGATE_TEST_DEFECT") {
        let defect = std::fs::read_to_string(file).unwrap();
        if let Err(code) = crate::Session::open(url).await.run(&defect).await {
            eprintln!("the defect cannot be applied: {code}");
            std::process::exit(INVALID_DEFECT);
        }
    }
}

/// An unconditional write of a text.
pub fn put(fence: &str, token: &Token, key: &str, text: &str) -> Write {
    Write {
        fence: name(fence),
        token: token.digest(),
        key: key.parse().unwrap(),
        change: Change::Put(Value {
            bytes: text.into(),
            content_type: "text/plain".into(),
        }),
        condition: Condition::Always,
    }
}

/// Waits until a request of this client is in the fence's queue. Without a queue in the lock service, that is
/// the client's own.
pub async fn until_queued(locks: &Locks, fence: &str) {
    crate::eventually(crate::eventually::CONDITION_TIMEOUT, async || {
        if let Some(pool) = locks
            .fences()
            .postgres_pool()
            .filter(|_| locks.service().is_none())
        {
            let query = sqlx::query_scalar("select fencegate.count_waiters($1) > 0").bind(fence);
            return query.fetch_one(&**pool).await.unwrap();
        }
        let mut fences = [locks.fences().fence(&name(fence)).await.unwrap().unwrap()];
        match locks.service_name() {
            "sqlite" | "redis" | "redlock" => locks.add_local_waiters(&mut fences),
            _ => locks.update_locks(&mut fences).await,
        }
        fences[0].waiting > Some(0)
    })
    .await;
}

pub fn name(fence: &str) -> FenceName {
    fence.parse().unwrap()
}

pub fn etcd_url(etcd: &crate::Etcd) -> String {
    format!("etcd://{}", etcd.endpoint())
}
