//! Retries of jobs and leaders while a server is unreachable.

use std::time::Duration;

use crate::{clock::Moment, database::DatabaseError, error::Error, name::FenceName, retry::pauses};

/// Pauses while the database or the lock service does not answer.
const FIRST_OUTAGE_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// Repeats a request while a server does not answer, for at most `max_outage`.
pub(super) async fn despite_outages<T, F: Future<Output = Result<T, Error>>>(
    fence: &FenceName,
    max_outage: Duration,
    request: impl Fn() -> F,
) -> Result<T, Error> {
    let give_up = Moment::now() + max_outage;
    let (mut pauses, mut has_warned) = (pauses(FIRST_OUTAGE_PAUSE, LONGEST_OUTAGE_PAUSE), false);
    loop {
        match request().await {
            Err(error) if is_outage(&error) && !give_up.has_passed() => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%fence, %error, "request failed, retrying");
                }
            }
            answer => return answer,
        }
        tokio::time::sleep(pauses.next().unwrap_or(LONGEST_OUTAGE_PAUSE)).await;
    }
}

/// An acquisition whose outcome is unknown can be repeated, too: it has the same nonce, or is undone.
pub(super) fn is_outage(error: &Error) -> bool {
    match error {
        Error::Held { .. } => false,
        Error::Database(DatabaseError::OutcomeUnknown(_)) => true,
        error => error.is_retryable(),
    }
}
