//! Finds a write that the application has left open at the end of a scheduled run.
//!
//! `fencegate.end_run` looks for such a write, too. But it cannot see a transaction that a timeout or a restart
//! rolls back first, so the client has to report that one.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use sqlx::{ConnectOptions, Connection, postgres::PgConnectOptions};

use crate::token::Token;

const SERVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts those of the sessions `$2` that have only read under the token with the hash `$1`. Only the schema's
/// owner may call `token_lock` and `open_access`.
const COUNT_READERS: &str = "
    select count(*) from fencegate.writers(('x' || encode($1, 'hex'))::bit(64)::bigint) w
     where w.pid = any ($2) and not exists (
        select from pg_catalog.pg_locks l where l.pid = w.pid
        having bool_or(l.locktype = 'transactionid') and bool_or(
            l.locktype in ('relation', 'object') and l.mode not in ('AccessShareLock', 'RowShareLock')))";

/// Sessions in which the application may have an open transaction.
pub(crate) trait ApplicationSessions: Send + Sync {
    fn server(&self) -> Arc<PgConnectOptions>;

    /// May include those of sessions that have ended.
    fn process_ids(&self) -> Vec<i32>;

    /// How many of them the application still has.
    fn in_use(&self) -> u32;
}

/// The server of a transaction. Its leases count the transaction as open until this is dropped.
pub(crate) struct TransactionServer {
    options: Arc<PgConnectOptions>,
    /// `None` on a standby, where no transaction writes.
    process_id: Option<i32>,
}

impl TransactionServer {
    pub(crate) fn register<'a>(
        leases: impl Iterator<Item = &'a OpenTransactions>,
        options: Arc<PgConnectOptions>,
        process_id: Option<i32>,
    ) -> Arc<Self> {
        let server = Arc::new(Self { options, process_id });
        leases.for_each(|transactions| transactions.watch(&server));
        server
    }

    pub(crate) fn options(&self) -> &PgConnectOptions {
        &self.options
    }
}

impl ApplicationSessions for TransactionServer {
    fn server(&self) -> Arc<PgConnectOptions> {
        self.options.clone()
    }

    fn process_ids(&self) -> Vec<i32> {
        Vec::from_iter(self.process_id)
    }

    fn in_use(&self) -> u32 {
        self.process_id.is_some().into()
    }
}

/// The transactions that the application has open under one lease.
#[derive(Debug, Default)]
pub(crate) struct OpenTransactions(Mutex<Vec<Weak<dyn ApplicationSessions>>>);

impl OpenTransactions {
    /// Includes these sessions until they are dropped.
    pub(crate) fn watch(&self, sessions: &Arc<impl ApplicationSessions + 'static>) {
        let mut watched = self.0.lock();
        watched.retain(|sessions| sessions.strong_count() > 0);
        watched.push(Arc::downgrade(sessions) as _);
    }

    /// Returns whether Postgres confirms that all of them have only read. Sends nothing if there are none.
    pub(crate) async fn have_only_read(&self, token: &Token) -> bool {
        let watched = self.0.lock().clone();
        for sessions in watched {
            let open = || sessions.upgrade().filter(|open| open.in_use() > 0);
            let Some((server, process_ids)) = open().map(|open| (open.server(), open.process_ids())) else {
                continue;
            };
            let readers = tokio::time::timeout(SERVER_TIMEOUT, count_readers(&server, token, &process_ids));
            let readers = readers.await.ok().and_then(Result::ok).unwrap_or(0);
            // Some may have committed meanwhile.
            if open().is_some_and(|open| readers < open.in_use().into()) {
                return false;
            }
        }
        true
    }
}

async fn count_readers(server: &PgConnectOptions, token: &Token, process_ids: &[i32]) -> sqlx::Result<i64> {
    // Not from the application's pool: the transaction may have its only connection.
    let mut connection = server.connect().await?;
    // A transaction keeps both messages of the query in one session of a pooler.
    let mut transaction = connection.begin().await?;
    let query = sqlx::query_scalar(COUNT_READERS).persistent(false);
    let query = query.bind(token.digest().hash).bind(process_ids);
    let count = query.fetch_one(&mut *transaction).await;
    drop(transaction);
    let _ = connection.close().await;
    count
}
