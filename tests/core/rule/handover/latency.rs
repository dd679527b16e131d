//! How long a handover takes.
//! These tests measure real time, so they have the machine for themselves.

use std::time::{Duration, Instant};

use super::{backend, writer};

/// How long a handover may take while an older holder does not end its transaction.
const MAX_HANDOVER: Duration = Duration::from_secs(2);

#[tokio::test]
async fn stalled_writer_delays_a_handover_only_briefly() {
    let (backend, mut next) = backend().await;
    let token = next.take("f").await;
    let mut old = writer(&backend, "read committed", &token).await;
    let started = Instant::now();
    let taken = next.run("select fencegate.take('f')").await;
    assert!(started.elapsed() < MAX_HANDOVER, "{:?}", started.elapsed());
    assert_eq!(taken, Ok(1));
    old.assert_terminated().await;
}
