//! Group commit of leases: tokens that are replaced at the same time share a transaction.
//!
//! `sql/leases/replace_tokens.sql` waits for nothing. It leaves a fence alone whose last writers have to end first, and the caller then replaces that token
//! by itself. So no fence waits for another one.

use std::{sync::Arc, time::Duration};

use sqlx::Row;
use tokio::sync::Mutex;
use uuid::Uuid;

use crate::{
    batches::Batches,
    database::postgres::{POOL_MAX_IDLE_WITHOUT_PING, PgSession, PrimaryPool, column, whole_microseconds},
};

/// After this time the callers replace their tokens by themselves, perhaps on connections that answer.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A token that is to be released, or replaced by the next one. Repeating it has no further effect, even when it arrives late.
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

/// Replaces tokens in batches. Clones share them.
#[derive(Clone)]
pub(super) struct TokenBatches {
    /// Each replacement is answered with whether the token was replaced.
    batches: Batches<Replacement, bool>,
    /// The connection that batches keep would be missing in a pool of one.
    is_used: bool,
    connection: Arc<Mutex<PgSession>>,
}

impl TokenBatches {
    pub(super) fn new(pool: PrimaryPool) -> Self {
        Self {
            batches: Batches::new(1),
            is_used: pool.options().get_max_connections() > 1,
            // On a dead connection nothing is lost: the callers replace their tokens by themselves.
            connection: Arc::new(Mutex::new(PgSession::new(pool, POOL_MAX_IDLE_WITHOUT_PING))),
        }
    }

    /// Replaces a token with the next batch. Returns `false` if that did not happen, or may not have: then the caller replaces it by itself.
    ///
    /// # Cancel safety
    /// The token may or may not be replaced.
    pub(super) async fn replace(&self, replacement: Replacement) -> bool {
        if !self.is_used {
            return false;
        }
        let (fence, connection) = (replacement.fence.clone(), self.connection.clone());
        let replaced = self.batches.send(&fence, replacement, move |replacements| {
            let connection = connection.clone();
            async move {
                let mut connection = connection.lock().await;
                let replaced = replace_tokens(&mut connection, &replacements);
                let replaced = tokio::time::timeout(BATCH_TIMEOUT, replaced)
                    .await
                    .unwrap_or_default();
                let places = (1..).take(replacements.len());
                places.map(|place| replaced.contains(&place)).collect()
            }
        });
        replaced.await.unwrap_or(false)
    }
}

/// Returns the places, from 1, of the tokens that were replaced. After an error there are none: the callers meet the same error, or succeed.
async fn replace_tokens(connection: &mut PgSession, replacements: &[Replacement]) -> Vec<i32> {
    let replaced = connection.run(|| {
        sqlx::query("select fencegate.replace_tokens($1, $2, $3, $4, $5, $6, $7, $8, $9)")
            .bind(column(replacements, |next| next.fence.as_str()))
            .bind(column(replacements, |next| next.released.as_deref()))
            .bind(column(replacements, |next| next.number))
            .bind(column(replacements, |next| next.server_run.as_deref()))
            .bind(column(replacements, |next| next.generation))
            .bind(column(replacements, |next| next.service))
            .bind(column(replacements, |next| next.label.as_deref()))
            .bind(column(replacements, |next| next.nonce))
            .bind(column(replacements, |next| next.ttl.map(whole_microseconds)))
    });
    let rows = replaced.await.unwrap_or_default();
    let places = rows.first().and_then(|row| row.try_get(0).ok());
    places.unwrap_or_default()
}
