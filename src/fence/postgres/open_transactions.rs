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

/// Counts the transactions that have only read under the token with this hash. Null on a standby, where none
/// enters. Only the schema's owner may call `token_lock` and `open_access`.
const COUNT_READERS: &str = "
    select case when not pg_catalog.pg_is_in_recovery() then (
        select count(*) from fencegate.writers(('x' || encode($1, 'hex'))::bit(64)::bigint) w
         where not exists (
            select from pg_catalog.pg_locks l where l.pid = w.pid
            having bool_or(l.locktype = 'transactionid') and bool_or(
                l.locktype in ('relation', 'object') and l.mode not in ('AccessShareLock', 'RowShareLock'))
    )) end";

/// The server of a transaction. Its leases count the transaction as open until this is dropped.
#[derive(Clone)]
pub(crate) struct TransactionServer(Arc<Registration>);

struct Registration {
    options: Arc<PgConnectOptions>,
}

impl TransactionServer {
    pub(crate) fn register<'a>(
        leases: impl Iterator<Item = &'a OpenTransactions>,
        options: Arc<PgConnectOptions>,
    ) -> Self {
        let registration = Arc::new(Registration { options });
        for transactions in leases {
            let mut open = transactions.0.lock();
            open.retain(is_open);
            open.push(Arc::downgrade(&registration));
        }
        Self(registration)
    }

    pub(crate) fn options(&self) -> &PgConnectOptions {
        &self.0.options
    }
}

/// The transactions that the application has open under one lease.
#[derive(Debug, Default)]
pub(crate) struct OpenTransactions(Mutex<Vec<Weak<Registration>>>);

impl OpenTransactions {
    /// Returns whether Postgres confirms that all of them have only read. Sends nothing if there are none.
    pub(crate) async fn have_only_read(&self, token: &Token) -> bool {
        let transactions = self.0.lock().clone();
        let mut on_primary = Vec::new();
        let mut readers = 0;
        for transaction in transactions {
            let Some(server) = transaction.upgrade().map(|open| open.options.clone()) else {
                continue;
            };
            match tokio::time::timeout(SERVER_TIMEOUT, count_readers(&server, token)).await {
                Ok(Ok(None)) => continue,
                Ok(Ok(Some(count))) => readers = count,
                _ => {}
            }
            on_primary.push(transaction);
        }
        // Some may have committed meanwhile.
        on_primary.retain(is_open);
        usize::try_from(readers).is_ok_and(|readers| readers >= on_primary.len())
    }
}

fn is_open(transaction: &Weak<Registration>) -> bool {
    transaction.strong_count() > 0
}

async fn count_readers(server: &PgConnectOptions, token: &Token) -> sqlx::Result<Option<i64>> {
    // Not from the application's pool: the transaction may have its only connection.
    let mut connection = server.connect().await?;
    // A transaction keeps both messages of the query in one session of a pooler.
    let mut transaction = connection.begin().await?;
    let query = sqlx::query_scalar(COUNT_READERS).persistent(false);
    let count = query.bind(token.digest().hash).fetch_one(&mut *transaction).await;
    drop(transaction);
    let _ = connection.close().await;
    count
}
