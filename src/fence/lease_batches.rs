//! Group commit of leases: those that are replaced or renewed at the same time share a transaction. A lease
//! that the database itself grants uses a batch only for its release.
//!
//! A batch never waits for a lock, so one fence cannot delay the others. It skips a fence whose row is
//! locked, or whose last holder still has writers. If the batch skips a fence or fails, the caller falls back
//! to a statement of its own.

use std::{sync::Arc, time::Duration};

use sqlx::{Row, postgres::PgRow};
use tokio::sync::Mutex;
use uuid::Uuid;

use crate::{
    database::postgres::{
        POOL_MAX_IDLE_WITHOUT_PING, PgSession, PrimaryPool, column, run_alone, whole_microseconds,
    },
    runtime::batches::{Batches, Priority},
    types::{name::FenceName, token::Token},
};

/// After this time, the callers fall back to their own statements, because the batch's connection may be
/// dead.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to release a token, or to replace it with the next one. It is idempotent, even if a duplicate
/// arrives late.
#[derive(Default)]
pub(super) struct Replacement {
    pub(super) fence: String,
    /// The token to release. `None`: the other fields are the arguments of `fencegate.take`.
    pub(super) released: Option<String>,
    pub(super) number: Option<i64>,
    pub(super) server_run: Option<String>,
    pub(super) generation: Option<Uuid>,
    pub(super) service: Option<&'static str>,
    pub(super) label: Option<String>,
    pub(super) nonce: Option<Uuid>,
    pub(super) ttl: Option<Duration>,
}

/// Replaces tokens and renews leases in batches. Clones share them.
#[derive(Clone)]
pub(super) struct LeaseBatches {
    pool: PrimaryPool,
    replacements: Batches<Replacement, bool>,
    renewals: Batches<(FenceName, Token), bool>,
    /// The connection that replacements keep, if the pool can spare one. Renewals use the pool, so they never
    /// queue behind replacements.
    connection: Arc<Mutex<PgSession>>,
}

impl LeaseBatches {
    pub(super) fn new(pool: PrimaryPool) -> Self {
        Self {
            pool: pool.clone(),
            replacements: Batches::new(1),
            renewals: Batches::new(1),
            // Infrequent pings are enough: if the connection is dead, callers fall back to their own
            // statements.
            connection: Arc::new(Mutex::new(PgSession::new(pool, POOL_MAX_IDLE_WITHOUT_PING))),
        }
    }

    /// Replaces or releases a token as part of the next batch. Returns `false` if no batch has handled the
    /// fence, or the outcome is unknown. The caller must then send a statement of its own.
    ///
    /// # Cancel safety
    /// The token may or may not be replaced.
    pub(super) async fn replace(&self, replacement: Replacement) -> bool {
        // Batches keep a connection, which would leave none for other statements in a pool of one.
        if self.pool.options().get_max_connections() == 1 {
            return false;
        }
        let (fence, connection) = (replacement.fence.clone(), self.connection.clone());
        let priority = match replacement.released {
            Some(_) => Priority::Holder,
            None => Priority::Acquisition,
        };
        let replaced = self
            .replacements
            .send(Some(&fence), priority, replacement, move |batch| {
                run_batch(batch.len(), replace_tokens(connection.clone(), batch))
            });
        replaced.await.unwrap_or(false)
    }

    /// Renews a lease of another lock service as part of the next batch. `false` means that the caller must
    /// renew the lease itself, not that the lease is lost.
    ///
    /// # Cancel safety
    /// The lease may or may not be renewed.
    pub(super) async fn renew(&self, fence: &FenceName, token: &Token) -> bool {
        let pool = self.pool.clone();
        let lease = (fence.clone(), token.clone());
        let renewed = self
            .renewals
            .send(Some(fence.as_str()), Priority::Holder, lease, move |batch| {
                run_batch(batch.len(), renew_many(pool.clone(), batch))
            });
        renewed.await.unwrap_or(false)
    }
}

/// Runs a batch's statement, and returns for each item whether it has succeeded. The statement must return
/// the 1-based indexes of the successful items.
async fn run_batch(count: usize, statement: impl Future<Output = Option<PgRow>>) -> Vec<bool> {
    let row = tokio::time::timeout(BATCH_TIMEOUT, statement)
        .await
        .ok()
        .flatten();
    let indexes: Vec<i32> = row.and_then(|row| row.try_get(0).ok()).unwrap_or_default();
    (1..).take(count).map(|index| indexes.contains(&index)).collect()
}

async fn replace_tokens(connection: Arc<Mutex<PgSession>>, batch: Vec<Replacement>) -> Option<PgRow> {
    let mut connection = connection.lock().await;
    let replaced = connection.run(|| {
        sqlx::query("select fencegate.replace_tokens($1, $2, $3, $4, $5, $6, $7, $8, $9)")
            .bind(column(&batch, |next| next.fence.as_str()))
            .bind(column(&batch, |next| next.released.as_deref()))
            .bind(column(&batch, |next| next.number))
            .bind(column(&batch, |next| next.server_run.as_deref()))
            .bind(column(&batch, |next| next.generation))
            .bind(column(&batch, |next| next.service))
            .bind(column(&batch, |next| next.label.as_deref()))
            .bind(column(&batch, |next| next.nonce))
            .bind(column(&batch, |next| next.ttl.map(whole_microseconds)))
    });
    replaced.await.ok()?.pop()
}

async fn renew_many(pool: PrimaryPool, batch: Vec<(FenceName, Token)>) -> Option<PgRow> {
    let renewed = run_alone(&pool, || {
        sqlx::query("select fencegate.renew_many($1, $2)")
            .bind(column(&batch, |(fence, _)| fence.as_str()))
            .bind(column(&batch, |(_, token)| token.expose()))
    });
    renewed.await.ok()
}
