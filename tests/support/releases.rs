//! Waiting for background releases.

use super::eventually::CONDITION_TIMEOUT;

/// As [`fencegate::wait_for_releases`], but not for ever. Without nextest all tests share one process. Then a
/// request of an earlier test, whose server is gone, is still being undone until its TTL is over.
pub async fn wait_for_releases() {
    let _ = tokio::time::timeout(CONDITION_TIMEOUT, fencegate::wait_for_releases()).await;
}
