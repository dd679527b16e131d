//! Waiting for background releases.

use super::eventually::CONDITION_TIMEOUT;

/// As [`fencegate::wait_for_releases`], but a release that hangs fails the test.
///
/// That needs a process for each test, as nextest starts. In a shared process, the release may be that of an
/// earlier test whose server is gone, which is retried until its TTL is over.
pub async fn wait_for_releases() {
    let waited = tokio::time::timeout(CONDITION_TIMEOUT, fencegate::wait_for_releases()).await;
    let shares_process = !std::env::args().any(|argument| argument == "--exact");
    assert!(
        waited.is_ok() || shares_process,
        "a background release did not end within {CONDITION_TIMEOUT:?}"
    );
}
