//! Background tasks that release locks, or finish other work, after a future or a lease was dropped.
//!
//! A lock that is not released keeps other clients out for its whole TTL, so a failed release is retried
//! until the lock has expired.

use std::{fmt, sync::LazyLock, time::Duration};

use tokio::{
    runtime::Handle,
    task::{JoinError, JoinHandle},
};
use tokio_util::task::TaskTracker;
use tracing::{Dispatch, Instrument, dispatcher, instrument::WithSubscriber, subscriber::NoSubscriber};

use super::{clock::Moment, retry::Backoff};
use crate::types::name::FenceName;

const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// Short, because after an outage the next holder waits for the release.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// The tasks that `wait_for_releases` waits for. The tracker is closed from the start, so that `wait` returns
/// whenever no task is left.
static RELEASE_TASKS: LazyLock<TaskTracker> = LazyLock::new(|| {
    let tasks = TaskTracker::new();
    tasks.close();
    tasks
});

/// Runs a future in the background. If the caller has no Tokio runtime, the future is dropped instead.
pub(crate) fn spawn(work: impl Future<Output = ()> + Send + 'static) {
    if let Ok(runtime) = Handle::try_current() {
        RELEASE_TASKS.spawn_on(work, &runtime);
    }
}

/// Runs a future in the background, on this runtime.
///
/// If the caller has a runtime, [`wait_for_releases`] waits only while that lives. Otherwise each test of a
/// program would wait for the leases of earlier tests, whose servers are gone.
pub(crate) fn spawn_on(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    let task = runtime.spawn(work);
    let waiting = Handle::try_current().unwrap_or_else(|_| runtime.clone());
    RELEASE_TASKS.spawn_on(async { drop(task.await) }, &waiting);
}

/// Runs a future on `runtime`, or in the caller's task with `None`. If the caller is dropped, so is the
/// future.
pub(crate) async fn run_on<T: Send + 'static>(
    runtime: Option<&'static Handle>,
    future: impl Future<Output = T> + Send + 'static,
) -> T {
    let Some(runtime) = runtime else {
        return future.await;
    };
    // Setting a subscriber, even an empty one, stops `tracing` from passing events on to `log` for good.
    let task = if dispatcher::get_default(Dispatch::is::<NoSubscriber>) {
        runtime.spawn(future)
    } else {
        runtime.spawn(future.in_current_span().with_current_subscriber())
    };
    RemoteTask(runtime, Some(task)).join().await
}

/// A task that is aborted when this handle is dropped. [`wait_for_releases`] then waits until the task has
/// ended, so that it also sees the releases that the abort starts.
struct RemoteTask<T: Send + 'static>(&'static Handle, Option<JoinHandle<T>>);

impl<T: Send + 'static> RemoteTask<T> {
    async fn join(mut self) -> T {
        let ended = self.1.as_mut().expect("the task is joined once").await;
        self.1 = None;
        ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }
}

impl<T: Send + 'static> Drop for RemoteTask<T> {
    fn drop(&mut self) {
        if let Some(task) = self.1.take() {
            task.abort();
            spawn_on(self.0, async { drop(task.await) });
        }
    }
}

/// Runs a future to its end, even if the caller is dropped. In that case the output is dropped.
pub(crate) async fn complete<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // Drop an unwanted output inside the tracked task, so that `wait_for_releases` also waits for the
    // releases that this drop starts.
    let task = RELEASE_TASKS.spawn(async move { drop(sender.send(future.await)) });
    if let Ok(output) = receiver.await {
        return output;
    }
    match task.await.map_err(JoinError::try_into_panic) {
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime shuts down, and drops this future, too.
        _ => std::future::pending().await,
    }
}

/// Retries `release` until it succeeds, or until `expiry`, when the lock ends by itself.
pub async fn retry_until<E: fmt::Display, F: Future<Output = Result<(), E>>>(
    fence: &FenceName,
    expiry: Moment,
    release: impl Fn() -> F,
) {
    if let Err(error) = retry(fence, expiry, release).await {
        tracing::warn!(%fence, error, "lock not released: it stayed until it expired");
    }
}

/// Retries a release, or any other request, until it succeeds. After `give_up`, it returns the message of the
/// last error.
pub async fn retry<T, E: fmt::Display, F: Future<Output = Result<T, E>>>(
    fence: &FenceName,
    give_up: Moment,
    release: impl Fn() -> F,
) -> Result<T, String> {
    let attempt = || async {
        match tokio::time::timeout(ATTEMPT_TIMEOUT, release()).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no answer within {} s", ATTEMPT_TIMEOUT.as_secs())),
        }
    };
    let retries = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE).retry(attempt, |error, pause| {
        if give_up.has_passed() {
            return None;
        }
        tracing::debug!(%fence, error, "release failed, retrying");
        Some(pause.min(give_up.remaining()))
    });
    Box::pin(retries).await
}

/// Waits until every background release of this process has ended.
///
/// Await this before your application exits, if it has dropped a lease, or if a release may have failed in an
/// outage. Otherwise other clients must wait until those leases expire. Use a timeout: while a server is
/// unreachable, this takes as long as the leases last.
///
/// # Cancel safety
/// Dropping the future only stops the wait. The releases continue in the background.
pub async fn wait_for_releases() {
    RELEASE_TASKS.wait().await;
}

/// A guard that runs a future in the background when it is dropped, unless it was disarmed. It cleans up
/// after an attempt whose caller was dropped, or whose outcome is unknown.
pub struct UndoGuard<F: Future<Output = ()> + Send + 'static>(Option<F>);

impl<F: Future<Output = ()> + Send + 'static> UndoGuard<F> {
    pub fn new(undo: F) -> Self {
        Self(Some(undo))
    }

    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl<F: Future<Output = ()> + Send + 'static> Drop for UndoGuard<F> {
    fn drop(&mut self) {
        if let Some(undo) = self.0.take() {
            spawn(undo);
        }
    }
}
