//! Batches of renewals: leases of another lock service that are extended at the same time share a commit.

use std::time::Duration;

use sqlx::Row;

use crate::{
    batches::Batches,
    database::postgres::{PrimaryPool, column, run_alone},
    name::FenceName,
    token::Token,
};

/// After this time the callers renew by themselves, perhaps on connections that answer.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Renews leases in batches. Clones share them.
#[derive(Clone)]
pub(super) struct RenewalBatches {
    pool: PrimaryPool,
    batches: Batches<(FenceName, Token), bool>,
}

impl RenewalBatches {
    pub(super) fn new(pool: PrimaryPool) -> Self {
        Self {
            pool,
            batches: Batches::new(1),
        }
    }

    /// Renews a lease with the next batch. `false` does not mean that the lease is over: the batch waits for
    /// no row, and may have failed. The caller then renews by itself.
    ///
    /// # Cancel safety
    /// The lease may or may not be renewed.
    pub(super) async fn renew(&self, fence: &FenceName, token: &Token) -> bool {
        let (pool, lease) = (self.pool.clone(), (fence.clone(), token.clone()));
        let renewed = self.batches.send(fence.as_str(), lease, move |leases| {
            let pool = pool.clone();
            async move {
                let renewed = renew_many(&pool, &leases).await.unwrap_or_default();
                (1..)
                    .take(leases.len())
                    .map(|place| renewed.contains(&place))
                    .collect()
            }
        });
        renewed.await.unwrap_or(false)
    }
}

/// Returns the places, from 1, of the leases that were renewed.
async fn renew_many(pool: &PrimaryPool, leases: &[(FenceName, Token)]) -> Option<Vec<i32>> {
    let row = run_alone(pool, || {
        sqlx::query("select fencegate.renew_many($1, $2)")
            .bind(column(leases, |(fence, _)| fence.as_str()))
            .bind(column(leases, |(_, token)| token.expose()))
    });
    tokio::time::timeout(BATCH_TIMEOUT, row)
        .await
        .ok()?
        .ok()?
        .try_get(0)
        .ok()
}
