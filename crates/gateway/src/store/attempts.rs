//! The attempts of one request in Postgres. It is retried after a conflict, and if a table has changed since
//! its definition was read.

use std::time::Duration;

use fencegate::{DatabaseError, internal::runtime::retry::Backoff};
use tokio::{
    sync::SemaphorePermit,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    model::{RowError, Served, StoreError},
    rows::{Catalog, Definitions},
    session::{runner::no_answer, session_pool::SessionPool},
};

/// The first and the longest pause between two attempts. A request holds no connection meanwhile.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// How many times a serialization failure or a deadlock is retried. A trigger may raise one every time.
const MAX_CONFLICT_RETRIES: u32 = 3;

pub(super) struct Attempts<'a> {
    catalog: &'a Catalog,
    sessions: &'a SessionPool,
    served: Vec<Served<'a>>,
    deadline: Instant,
    pauses: Backoff,
    conflicts: u32,
    has_retried_race: bool,
    _admitted: SemaphorePermit<'a>,
}

impl<'a> Attempts<'a> {
    /// Admits a request that uses these tables and functions: see [`SessionPool::admit`].
    pub(super) fn admit(
        catalog: &'a Catalog,
        sessions: &'a SessionPool,
        served: Vec<Served<'a>>,
        deadline: Instant,
    ) -> Result<Self, DatabaseError> {
        Ok(Self {
            catalog,
            sessions,
            served,
            deadline,
            pauses: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
            conflicts: 0,
            has_retried_race: false,
            _admitted: sessions.admit()?,
        })
    }

    /// Returns the definitions for the next attempt, and retires the sessions that a migration has outdated.
    pub(super) async fn definitions(&mut self) -> Result<Definitions, StoreError> {
        let definitions = timeout_at(self.deadline, self.catalog.cached(&self.served)).await;
        let definitions = definitions.map_err(|_| no_answer())??;
        if let Some(time) = self.catalog.sessions_outdated_at() {
            self.sessions.retire_sessions_before(time);
        }
        Ok(definitions)
    }

    /// Waits until the next attempt may begin. Returns the error of the last one if a retry is of no use.
    pub(super) async fn pause_after(
        &mut self,
        error: StoreError,
        definitions: &Definitions,
        was_plain: bool,
    ) -> Result<(), StoreError> {
        match error.cause() {
            StoreError::Database(DatabaseError::Conflict(_)) if self.conflicts < MAX_CONFLICT_RETRIES => {
                self.conflicts += 1;
            }
            // Another writer may have inserted or changed the row just now.
            StoreError::Row(RowError::Duplicate(_) | RowError::Skipped) if !self.has_retried_race => {
                self.has_retried_race = true;
            }
            // A table may have been altered since its definition was read.
            StoreError::Row(RowError::Invalid(_) | RowError::OtherFence(_) | RowError::UnknownSetting(_))
            | StoreError::Database(DatabaseError::Refused(_))
                if self.catalog.current(&self.served).await? != *definitions => {}
            // New code that lacks its tenant can raise any error before the statement checks for new code.
            StoreError::Row(RowError::Constraint(_) | RowError::Forbidden(_))
                if was_plain && self.catalog.confirmed(&self.served).await? != *definitions => {}
            _ => return Err(error),
        }
        let pause = self.pauses.next_pause();
        if Instant::now() + pause >= self.deadline {
            return Err(error);
        }
        sleep(pause).await;
        Ok(())
    }
}
