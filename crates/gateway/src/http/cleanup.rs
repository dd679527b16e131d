//! Deletes expired idempotency keys and idle fences, as long as the gateway runs.
//!
//! At 1,000 writes a second, deleting a minute's keys takes less than a second.

use std::{sync::Arc, time::Duration};

use super::Gateway;

const KEY_INTERVAL: Duration = Duration::from_secs(60);
const FENCE_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause between two batches of idle fences, so that other work can go on.
const FENCE_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn delete_expired_keys(gateway: Arc<Gateway>) {
    loop {
        tokio::time::sleep(KEY_INTERVAL).await;
        match gateway.store.delete_expired_keys().await {
            Ok(0) => {}
            Ok(keys) => tracing::debug!(keys, "expired idempotency keys deleted"),
            Err(error) => tracing::debug!(%error, "expired idempotency keys not deleted"),
        }
    }
}

/// Deletes idle fences. Every gateway does this, but the database lets only one of them do it at a time.
pub(super) async fn delete_idle_fences(gateway: Arc<Gateway>) {
    loop {
        let deleted = gateway
            .locks
            .fences()
            .delete_idle(gateway.config.fence_keep)
            .await;
        let pause = match deleted {
            Ok(0) => FENCE_INTERVAL,
            Ok(fences) => {
                tracing::debug!(fences, "idle fences deleted");
                FENCE_PAUSE
            }
            Err(error) => {
                tracing::debug!(%error, "idle fences not deleted");
                FENCE_INTERVAL
            }
        };
        tokio::time::sleep(pause).await;
    }
}
