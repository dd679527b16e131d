//! Recovery from the plans that a migration has outdated.
//!
//! Postgres keeps the plans of a PL/pgSQL function for as long as the session lasts. After the type of a
//! column has changed, a function that reads the column fails in every session that has run it before.
//!
//! On a direct connection, such a request is retried on a new session, because an idle one may have the same
//! plan. If the retry gets past the error, all older sessions are retired. Otherwise the function fails in
//! any session, so the others stay, and the retries pause for requests that use the same tables and
//! functions.
//!
//! A variable that is declared with `%type` keeps the old type, and rounds values without an error. So the
//! sessions are also retired when the catalog shows other types for the columns of a served table.

use std::{collections::HashMap, time::Duration};

use fencegate::internal::database::SqlState;
use sqlx::postgres::PgDatabaseError;
use tokio::time::Instant;

/// How long retries pause after one has failed, and the minimum time between two retirements. Both limit the
/// logins that a faulty function can cost. During a pause, a migration causes errors, so it must be short.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns whether a PL/pgSQL function has found another type than the one that it was planned for.
pub(crate) fn is_outdated_plan(error: &sqlx::Error) -> bool {
    let routine = error
        .as_database_error()
        .and_then(|cause| cause.try_downcast_ref())
        .and_then(PgDatabaseError::routine);
    SqlState::DatatypeMismatch.matches(error)
        && routine.is_some_and(|name| name.starts_with("plpgsql_param_eval"))
}

/// The results of the latest retries.
#[derive(Default)]
pub(super) struct OutdatedPlans {
    /// When a retry last failed like its first attempt, for each list of tables and functions.
    failed_at: HashMap<String, Instant>,
    /// Sessions that were opened before this time are retired.
    retired_before: Option<Instant>,
}

impl OutdatedPlans {
    /// Returns whether a request that has met an outdated plan may be retried on a new session.
    pub(super) fn allows_retry(&self, names: &[&str]) -> bool {
        is_pause_over(self.failed_at.get(&names.join(",")).copied())
    }

    /// Records the result of a retry, whose session was opened at `opened_at`.
    pub(super) fn record_retry(&mut self, names: &[&str], opened_at: Instant, has_failed_again: bool) {
        if has_failed_again {
            self.failed_at.retain(|_, time| time.elapsed() < PAUSE);
            self.failed_at.insert(names.join(","), Instant::now());
        } else if is_pause_over(self.retired_before) {
            self.retire_before(opened_at);
        }
    }

    /// Retires the sessions that were opened before this time.
    pub(super) fn retire_before(&mut self, time: Instant) {
        self.retired_before = self.retired_before.max(Some(time));
    }

    /// Returns whether a session that was opened at this time must not serve another request.
    pub(super) fn is_retired(&self, opened_at: Instant) -> bool {
        self.retired_before.is_some_and(|time| opened_at < time)
    }
}

fn is_pause_over(start: Option<Instant>) -> bool {
    start.is_none_or(|start| start.elapsed() >= PAUSE)
}
