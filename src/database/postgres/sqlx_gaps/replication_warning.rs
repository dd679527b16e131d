//! Detects commits that Postgres acknowledges although no synchronous standby has them.
//!
//! When the wait for a synchronous standby is cancelled, Postgres reports success and sends a warning. A
//! failover would then lose the commit. sqlx 0.9.1 passes warnings only to `tracing`, so this module puts a
//! subscriber in front of the current one during a commit.
//!
//! `tracing` passes events on to the crate `log` only until the first subscriber is set, however briefly. So
//! in a program that logs that way, the detector is used only if the server has synchronous standbys.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    pin::pin,
    sync::{LazyLock, Once},
};

use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber, dispatcher,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span,
    subscriber::{Interest, NoSubscriber},
};

use super::warning_languages::may_be_about_standby;

const NOTICE_TARGET: &str = "sqlx::postgres::notice";

/// The detector is shared by the whole process, because registering a subscriber is expensive.
///
/// Two are registered, but only the first is used. With a single registered subscriber, `tracing` consults
/// the subscriber of the thread that first logs a notice. If that thread has none, it disables notices
/// permanently.
static WARNING_DETECTOR: LazyLock<[Dispatch; 2]> =
    LazyLock::new(|| [Dispatch::new(WarningDetector), Dispatch::new(WarningDetector)]);

/// Completed once a server of this process is known to have synchronous standbys.
static HAS_STANDBY: Once = Once::new();

thread_local! {
    /// The subscriber that everything is passed on to.
    static OUTER_DISPATCH: RefCell<Dispatch> = RefCell::new(Dispatch::none());
    static IS_DETECTED: Cell<bool> = const { Cell::new(false) };
}

/// Notes that a server has synchronous standbys, so that commits need the detector at any price.
pub(crate) fn expect_standby() {
    HAS_STANDBY.call_once(|| {
        if logs_without_subscriber() {
            tracing::warn!(
                "Postgres has a synchronous standby, so fencegate has to read its warnings, which stops \
                 `tracing` from passing events on to `log`: enable the feature `log-always` of `tracing`"
            );
        }
    });
}

/// Returns whether the program has a logger of the crate `log`, and no subscriber.
fn logs_without_subscriber() -> bool {
    log::max_level() != log::LevelFilter::Off && dispatcher::get_default(Dispatch::is::<NoSubscriber>)
}

/// Runs a commit, or a statement that commits by itself. Fails if Postgres warns that it gave up waiting for
/// a synchronous standby.
///
/// # Errors
/// Returns the commit's own error, or an I/O error after the warning. Callers treat that like a connection
/// that broke during the commit: the outcome is unknown.
pub(crate) async fn replicated<T>(
    commit: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, sqlx::Error> {
    let mut commit = pin!(commit);
    if logs_without_subscriber() && !HAS_STANDBY.is_completed() {
        return commit.await;
    }
    let mut is_detected = false;
    let committed = poll_fn(|context| {
        let outer = dispatcher::get_default(Dispatch::clone);
        let before = OUTER_DISPATCH.replace(outer);
        let polled = dispatcher::with_default(&WARNING_DETECTOR[0], || commit.as_mut().poll(context));
        OUTER_DISPATCH.set(before);
        is_detected |= IS_DETECTED.take();
        polled
    })
    .await;
    if is_detected && committed.is_ok() {
        // `TimedOut` prevents a retry on another connection, which would only wait again.
        let message = "the wait for a synchronous standby was cancelled";
        return Err(std::io::Error::new(std::io::ErrorKind::TimedOut, message).into());
    }
    committed
}

struct WarningDetector;

fn outer<T>(call: impl FnOnce(&Dispatch) -> T) -> T {
    OUTER_DISPATCH.with_borrow(call)
}

fn is_notice(metadata: &Metadata<'_>) -> bool {
    metadata.target() == NOTICE_TARGET && *metadata.level() == Level::WARN
}

impl Subscriber for WarningDetector {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_notice(metadata) || outer(|outer| outer.enabled(metadata))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn new_span(&self, attributes: &span::Attributes<'_>) -> span::Id {
        outer(|outer| outer.new_span(attributes))
    }

    fn record(&self, span: &span::Id, values: &span::Record<'_>) {
        outer(|outer| outer.record(span, values));
    }

    fn record_follows_from(&self, span: &span::Id, follows: &span::Id) {
        outer(|outer| outer.record_follows_from(span, follows));
    }

    fn event(&self, event: &Event<'_>) {
        if is_notice(event.metadata()) {
            event.record(&mut WarningVisitor);
        }
        outer(|outer| {
            if outer.enabled(event.metadata()) {
                outer.event(event);
            }
        });
    }

    fn enter(&self, span: &span::Id) {
        outer(|outer| outer.enter(span));
    }

    fn exit(&self, span: &span::Id) {
        outer(|outer| outer.exit(span));
    }

    fn clone_span(&self, span: &span::Id) -> span::Id {
        outer(|outer| outer.clone_span(span))
    }

    fn try_close(&self, span: span::Id) -> bool {
        outer(|outer| outer.try_close(span))
    }
}

struct WarningVisitor;

impl Visit for WarningVisitor {
    fn record_str(&mut self, _: &Field, value: &str) {
        if may_be_about_standby(value) {
            IS_DETECTED.set(true);
        }
    }

    fn record_debug(&mut self, _: &Field, value: &dyn std::fmt::Debug) {
        if may_be_about_standby(&format!("{value:?}")) {
            IS_DETECTED.set(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_warning_makes_a_commit_fail() {
        let commit = |message: &'static str| {
            replicated(async move {
                tokio::task::yield_now().await;
                tracing::warn!(target: "sqlx::postgres::notice", message);
                Ok(1)
            })
        };
        assert!(
            commit("canceling wait for synchronous replication due to user request")
                .await
                .is_err()
        );
        assert_eq!(
            commit("there is already a transaction in progress")
                .await
                .unwrap(),
            1
        );
    }
}
