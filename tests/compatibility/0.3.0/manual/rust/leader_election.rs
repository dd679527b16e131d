use std::time::Duration;

use fencegate::{Error, GuardedPool, Lease, Locks};
use sqlx::PgPool;

/// Leads until `shutdown` ends, for example `tokio::signal::ctrl_c()`.
async fn lead(locks: Locks, pool: PgPool, shutdown: impl Future) -> Result<(), Error> {
    let work = async move |lease: &Lease| schedule(&lease.guard(&pool)).await;
    let result = tokio::select! {
        result = locks.lead("scheduler", Duration::from_secs(10), work) => result,
        _ = shutdown => Ok(()),
    };
    // Without this, the process exits before its release, and the next leader waits for the TTL.
    let _ = tokio::time::timeout(Duration::from_secs(5), fencegate::wait_for_releases()).await;
    result
}

async fn schedule(db: &GuardedPool) -> Result<(), Error> {
    loop {
        match sqlx::query("select start_due_jobs()").execute(db).await.map_err(Error::from) {
            Err(error) if !error.is_retryable() => return Err(error),
            _ => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}
