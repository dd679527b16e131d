//! What a pool's connections have learned about the server, and about a pooler in front of it.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::{pooler::Pooler, revision::REVISION, session_setup::SessionFacts};

/// The combined [`SessionFacts`] of all connections of a pool.
#[derive(Debug, Default)]
pub(super) struct ServerFacts {
    /// The most restrictive kind of pooler that was announced or detected so far.
    pub(super) pooler: Mutex<Pooler>,
    /// Set when `pooler::detect_sharing` has run. Checkouts wait for that, unless a pooler is known already.
    pub(super) sharing_checked: tokio::sync::OnceCell<()>,
    /// Whether commits are stuck behind a lost standby: the latest [`SessionFacts::waits_for_standby`].
    pub(super) waits_for_standby: AtomicBool,
    /// Whether the schema was as new as this program when a session last read its revision.
    pub(super) has_current_schema: AtomicBool,
    /// Why a new connection has rejected this server as unsupported. A checkout takes and reports it, because
    /// sqlx itself would keep retrying.
    pub(super) configuration_error: Mutex<Option<String>>,
}

impl ServerFacts {
    /// Starts with the pooler that the connection string announces.
    pub(super) fn new(pooler: Pooler) -> Self {
        Self {
            pooler: Mutex::new(pooler),
            ..Self::default()
        }
    }

    /// Records the result of `session_setup::prepare` on a new connection.
    pub(super) fn record_session(&self, session: &Result<SessionFacts, sqlx::Error>) {
        let session = match session {
            Ok(session) => session,
            Err(sqlx::Error::Configuration(cause)) => {
                *self.configuration_error.lock() = Some(cause.to_string());
                return;
            }
            Err(_) => return,
        };
        self.record_pooler(session.pooler);
        self.record_revision(session.revision);
        self.waits_for_standby
            .store(session.waits_for_standby, Ordering::Relaxed);
    }

    /// Records the schema's revision, unless the role could not read it.
    pub(super) fn record_revision(&self, revision: Option<i32>) {
        if let Some(revision) = revision {
            self.has_current_schema
                .store(revision >= REVISION, Ordering::Relaxed);
        }
    }

    /// Records a detected pooler. The pool keeps its precautions even if later connections detect none.
    pub(super) fn record_pooler(&self, pooler: Pooler) {
        let mut recorded = self.pooler.lock();
        *recorded = pooler.max(*recorded);
    }
}
