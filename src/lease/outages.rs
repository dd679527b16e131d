//! Retries of jobs and leaders while a server is unreachable.

use std::time::Duration;

use crate::{
    database::DatabaseError,
    error::Error,
    runtime::{clock::Moment, retry::Backoff},
    types::name::FenceName,
};

/// Pauses between the attempts during an outage.
const FIRST_OUTAGE_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// Repeats a request while its error satisfies `is_outage`. `max_outage` counts from this call, not from the
/// first failure, and does not interrupt a request.
pub(super) fn despite_outages<T, F: Future<Output = Result<T, Error>>>(
    fence: &FenceName,
    max_outage: Duration,
    request: impl Fn() -> F,
) -> impl Future<Output = Result<T, Error>> {
    let give_up = Moment::now() + max_outage;
    let mut has_warned = false;
    Backoff::new(FIRST_OUTAGE_PAUSE, LONGEST_OUTAGE_PAUSE).retry(request, move |error, pause| {
        if !is_outage(error) || give_up.has_passed() {
            return None;
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(%fence, %error, "request failed, retrying");
        }
        Some(pause)
    })
}

/// Returns whether a server is unreachable, overloaded or fails in another temporary way. A held fence is no
/// outage.
///
/// An acquisition whose outcome is unknown can be repeated, too: it has the same nonce, or is undone. A
/// request for a lease reaches `transaction_timeout` only while it waits for others.
pub(super) fn is_outage(error: &Error) -> bool {
    match error {
        Error::Held { .. } => false,
        Error::Database(DatabaseError::OutcomeUnknown(_) | DatabaseError::TransactionTimeout) => true,
        error => error.is_retryable(),
    }
}
