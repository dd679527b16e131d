//! Watches and stops a session's statement from another connection.
//!
//! Postgres removes a session's marker only after its commit is visible. So when the marker is gone, the
//! outcome no longer changes. A marker means nothing on another server after a failover.

use std::time::Duration;

use fencegate::{
    PrimaryPool,
    internal::database::postgres::{self as database, STATEMENT_TIMEOUT},
};
use sqlx::{FromRow, PgConnection, Row};
use tokio::time::{sleep, timeout};

/// How often to check whether the connection of a running statement has silently died.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long to wait for a cancelled statement to stop. The same limit then applies to terminating its
/// session.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause between two signals. A cancel that arrives between two statements has no effect.
const SIGNAL_PAUSE: Duration = Duration::from_millis(50);

/// A session belongs to the role that has logged in. A login that assumes another role, for example by
/// `alter role ... set role`, can neither see nor signal its own sessions until it switches back.
const BEGIN_AS_LOGIN: &str = "begin isolation level read committed; set local role none";

/// Selects the state of the marked session, and sends it the signal `$1`. Two kinds of sessions get no
/// signal:
///
/// - A commit that waits for a synchronous standby. Interrupting it would show rows that a failover can lose.
/// - A session whose details Postgres hides, because the login has changed since. It counts as running.
const QUERY: &str = "
    select coalesce(a.state like 'idle%' and a.state_change < clock_timestamp() - interval '4 s', false) as is_idle,
           a.wait_event_type is not distinct from 'Lock' as is_blocked,
           case when a.wait_event = 'SyncRep' or a.backend_start is null then false
                when $1 = 'cancel' then pg_cancel_backend(a.pid)
                when $1 = 'terminate' then pg_terminate_backend(a.pid) end
      from pg_stat_activity a
     where a.pid = $2 and (extract(epoch from a.backend_start)::float8 = $3) is not false
        or a.pid in (select l.pid from pg_locks l
                      where l.locktype = 'advisory' and l.classid = $4::oid and l.objid = $5::oid
                        and l.objsubid = 2)";

/// Identifies a session on its server. A trigger cannot remove either kind, whereas `pg_advisory_unlock_all`
/// would release a session-level lock.
#[derive(Clone, Copy)]
pub(crate) enum SessionMarker {
    /// The server's process, and when it started.
    Process { pid: i32, started: f64 },
    /// The key of a transaction-level advisory lock. This is used behind a pooler, where each transaction may
    /// run in another process.
    Lock(i32, i32),
}

#[derive(PartialEq, Eq)]
enum SessionState {
    Running,
    /// It waits for a lock.
    Blocked,
    /// It has been waiting for its client for more than four seconds.
    Idle,
    Gone,
}

impl SessionMarker {
    pub(super) async fn of_process(connection: &mut PgConnection) -> Result<Self, sqlx::Error> {
        // Switch to the login's own role: see `BEGIN_AS_LOGIN`. Both statements run in one transaction.
        let query = sqlx::raw_sql(
            "set local role none;
             select pid, extract(epoch from backend_start)::float8 as started
               from pg_catalog.pg_stat_get_activity(pg_catalog.pg_backend_pid())",
        );
        let row = database::within(STATEMENT_TIMEOUT, query.fetch_one(connection)).await?;
        let (pid, started) = FromRow::from_row(&row)?;
        Ok(Self::Process { pid, started })
    }

    pub(super) fn random_lock() -> Self {
        // These bits of a UUID are random, and a shift by 33 leaves a positive number.
        let half = || (uuid::Uuid::new_v4().as_u64_pair().0 >> 33) as i32;
        Self::Lock(half(), half())
    }

    /// Returns the statement that marks a transaction, if it needs one.
    pub(super) fn statement(self) -> Option<String> {
        match self {
            Self::Process { .. } => None,
            Self::Lock(high, low) => Some(format!(
                "select pg_catalog.pg_advisory_xact_lock_shared({high}, {low})"
            )),
        }
    }

    /// Waits until the session is gone, or has been idle for so long that the client's messages cannot be
    /// reaching it.
    pub(super) async fn until_lost(self, pool: &PrimaryPool) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let state = Box::pin(self.signal(pool, "none")).await;
            if matches!(state, Some(SessionState::Idle | SessionState::Gone)) {
                return;
            }
        }
    }

    /// Keeps cancelling the session's statements for [`STOP_TIMEOUT`]. Sets `was_blocked` if the session was
    /// waiting for a lock. That is an out parameter, because the caller usually drops this future before it
    /// finishes.
    pub(super) async fn cancel(self, pool: &PrimaryPool, was_blocked: &mut bool) {
        let cancel = async {
            *was_blocked = self.signal(pool, "none").await == Some(SessionState::Blocked);
            loop {
                self.signal(pool, "cancel").await;
                sleep(SIGNAL_PAUSE).await;
            }
        };
        let _: Result<(), _> = timeout(STOP_TIMEOUT, cancel).await;
    }

    /// Terminates the session. Returns whether it is known to be over.
    pub(super) async fn terminate(self, pool: &PrimaryPool) -> bool {
        let until_gone = async {
            while self.signal(pool, "terminate").await != Some(SessionState::Gone) {
                sleep(SIGNAL_PAUSE).await;
            }
        };
        timeout(STOP_TIMEOUT, until_gone).await.is_ok()
    }

    /// Sends a signal (`none`, `cancel` or `terminate`), and returns the session's state. Returns `None` if
    /// the query fails.
    async fn signal(self, pool: &PrimaryPool, signal: &'static str) -> Option<SessionState> {
        let (pid, started, high, low) = match self {
            Self::Process { pid, started } => (Some(pid), Some(started), None, None),
            Self::Lock(high, low) => (None, None, Some(high), Some(low)),
        };
        let query = sqlx::query(QUERY)
            .bind(signal)
            .bind(pid)
            .bind(started)
            .bind(high)
            .bind(low);
        let session = async {
            let mut transaction = database::begin_with(pool, BEGIN_AS_LOGIN).await.ok()?;
            query.fetch_optional(&mut *transaction).await.ok()
        };
        Some(match timeout(STATEMENT_TIMEOUT, session).await.ok()?? {
            Some(row) if row.try_get("is_idle").ok()? => SessionState::Idle,
            Some(row) if row.try_get("is_blocked").ok()? => SessionState::Blocked,
            Some(_) => SessionState::Running,
            None => SessionState::Gone,
        })
    }
}
