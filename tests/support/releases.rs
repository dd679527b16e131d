//! Waiting for background releases.

use super::eventually::in_time;

/// As [`fencegate::wait_for_releases`], but a release that hangs fails the test.
///
/// Without nextest, all tests share one process, and this also waits for the releases of the others. So a
/// test that uses fencegate's own thread must not stop its server while a request is still being undone.
#[track_caller]
pub fn wait_for_releases() -> impl Future<Output = ()> {
    in_time(fencegate::wait_for_releases())
}
