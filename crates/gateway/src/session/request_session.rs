//! The settings and the transaction of a request on a [`PgSession`], and whether it may have committed.
//!
//! On a direct connection to Postgres, the session gets its settings once, and a request of one statement
//! can often do without `begin` and `commit`. Behind a pooler, every request is a transaction that begins
//! with the same settings.
//!
//! A request that may run the user's code has a [`Caller`]. It always runs in a transaction, whose end also
//! resets the session.

use std::time::Duration;

use fencegate::{
    DatabaseError, FenceName, PrimaryPool,
    internal::{
        database::{
            SqlState,
            postgres::{
                self as database, CommitOutcome, PgQuery, PgSession, STATEMENT_TIMEOUT,
                WRITE_MAX_IDLE_WITHOUT_PING,
            },
        },
        fence::postgres::{refusal, refusal_query},
        types::token::TokenDigest,
    },
};
use sqlx::{AssertSqlSafe, Connection, Executor, postgres::PgRow};
use tokio::time::Instant;

use super::{
    caller::Caller, outdated_plans::is_outdated_plan, prepared_lists::PreparedLists,
    session_marker::SessionMarker, session_reset,
};
use crate::model::StoreError;

/// The settings of all requests, as names and SQL literals. Lock timeouts and the isolation level keep the
/// role's defaults, because they change what the user's SQL does.
const SETTINGS: [(&str, &str); 2] = [
    // If this process is suspended inside a transaction, its locks must not block other processes for long.
    ("idle_in_transaction_session_timeout", "'5s'"),
    // The client must receive the warning that a synchronous standby has not confirmed a commit.
    ("client_min_messages", "'warning'"),
];

/// The settings that psql would have, and that sqlx overrides when it connects. The values are SQL literals.
#[derive(Debug, Clone, PartialEq, serde::Deserialize)]
pub(crate) struct TimeSettings {
    time_zone: String,
    date_style: String,
}

impl TimeSettings {
    pub(crate) fn zone_name(&self) -> &str {
        self.time_zone.trim_matches('\'')
    }
}

pub(crate) struct RequestSession {
    session: PgSession,
    marker: SessionMarker,
    is_pooled: bool,
    time_settings: Option<TimeSettings>,
    /// Whether a direct session has all settings.
    is_set_up: bool,
    /// Whether a direct session has stored its settings for the reset. A reset keeps them.
    is_saved: bool,
    state: TransactionState,
    failure: Option<ConnectionFailure>,
    lists: PreparedLists,
    has_outdated_plan: bool,
    /// For whom the request runs. `None` if the request is plain, or if the session has been reset since.
    caller: Option<Caller>,
    /// Whether the request has rolled back a transaction to begin another one.
    has_rolled_back: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransactionState {
    Idle,
    Open,
    /// A commit was sent, and its outcome is not known.
    Committing,
}

/// Why a session cannot be used again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionFailure {
    /// The connection is read-only, or it broke with no transaction or write in progress, so a retry on
    /// another connection may succeed.
    Stale,
    /// Postgres has terminated it at its `transaction_timeout`.
    TimedOut,
    /// The request has committed, but a statement after the commit has failed.
    NotReset,
    Broken,
}

impl RequestSession {
    /// Takes a connection out of the pool. It is closed afterwards, because its settings are not the pool's.
    pub(crate) async fn open(pool: &PrimaryPool) -> Result<Self, DatabaseError> {
        let mut session = PgSession::dedicated(pool.clone(), WRITE_MAX_IDLE_WITHOUT_PING).await?;
        let is_pooled = pool.is_pooled();
        let marker = if is_pooled {
            SessionMarker::random_lock()
        } else {
            SessionMarker::of_process(session.connection()).await?
        };
        Ok(Self {
            session,
            marker,
            is_pooled,
            time_settings: None,
            is_set_up: false,
            is_saved: false,
            state: TransactionState::Idle,
            failure: None,
            lists: PreparedLists::default(),
            has_outdated_plan: false,
            caller: None,
            has_rolled_back: false,
        })
    }

    /// Returns the session if it can serve another request. One that was idle is pinged, because a write on
    /// a dead connection has an unknown outcome.
    pub(crate) async fn if_alive(mut self) -> Option<Self> {
        self.session = self.session.if_alive().await?;
        Some(self)
    }

    pub(crate) fn opened_at(&self) -> Instant {
        self.session.acquired_at()
    }

    pub(crate) fn idle_time(&self) -> Duration {
        self.session.idle_time()
    }

    pub(crate) fn marker(&self) -> SessionMarker {
        self.marker
    }

    /// Returns whether a commit was sent whose outcome is not known.
    pub(crate) fn may_have_committed(&self) -> bool {
        self.state == TransactionState::Committing
    }

    /// Returns whether the server may still be running a statement whose result this client will never get.
    pub(crate) fn may_be_running(&self) -> bool {
        self.may_have_committed() || self.failure == Some(ConnectionFailure::Broken)
    }

    /// Returns whether `transaction_timeout` has ended the session before its commit.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.failure == Some(ConnectionFailure::TimedOut) && !self.may_have_committed()
    }

    pub(crate) fn is_in_transaction(&self) -> bool {
        self.state == TransactionState::Open
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.failure.is_none() && !self.may_have_committed()
    }

    /// Returns whether the request failed only because of a stale connection, and has changed nothing.
    pub(crate) fn was_stale(&self) -> bool {
        self.failure == Some(ConnectionFailure::Stale) && !self.may_have_committed()
    }

    /// Returns whether a statement has failed for an [outdated plan](is_outdated_plan) since the last call.
    pub(crate) fn take_outdated_plan(&mut self) -> bool {
        std::mem::take(&mut self.has_outdated_plan)
    }

    /// Sets the time zone and the date style for all further requests on this session.
    pub(crate) fn use_time_settings(&mut self, settings: &TimeSettings) {
        if self.time_settings.as_ref() != Some(settings) {
            self.time_settings = Some(settings.clone());
            self.is_set_up = false;
            self.is_saved = false;
        }
    }

    /// Starts a request. `caller` is `None` if the request is plain.
    pub(crate) fn start_request(&mut self, caller: Option<Caller>) {
        self.caller = caller;
        self.has_rolled_back = false;
    }

    /// Returns for whom the request runs at present, unless it is plain.
    pub(crate) fn caller(&self) -> Option<&Caller> {
        self.caller.as_ref()
    }

    /// Runs the further statements of the open transaction for another caller.
    pub(crate) async fn switch_caller(&mut self, caller: &Caller) -> Result<(), sqlx::Error> {
        if self.caller.as_ref() != Some(caller) {
            let previous = self.caller.replace(caller.clone());
            Box::pin(self.control(&caller.statements(previous.as_ref()))).await?;
        }
        Ok(())
    }

    /// Returns whether even a single statement needs a transaction, for its settings.
    fn needs_transaction(&self) -> bool {
        self.is_pooled || self.caller.is_some()
    }

    /// Prepares the session for a request of one statement, and begins a transaction if that needs one.
    pub(crate) async fn begin_if_needed(&mut self) -> Result<(), sqlx::Error> {
        if self.needs_transaction() {
            Box::pin(self.begin("begin", &[])).await
        } else {
            self.set_up().await
        }
    }

    /// Sends the statement `begin` and the transaction's first statements in one round trip. An open
    /// transaction is rolled back first, so the request keeps a pooler's session until it has reset it.
    pub(crate) async fn begin(&mut self, begin: &str, first_statements: &[&str]) -> Result<(), sqlx::Error> {
        let mut statements = Vec::new();
        if self.is_in_transaction() {
            statements.push("rollback".to_owned());
            self.has_rolled_back = true;
        }
        statements.push(begin.to_owned());
        if self.caller.is_some() && !self.is_saved {
            statements.push(session_reset::save(self.is_pooled));
        }
        if self.is_pooled {
            statements.push(self.settings());
        } else {
            self.set_up().await?;
        }
        statements.extend(self.caller.as_ref().map(|caller| caller.statements(None)));
        statements.push(first_statements.join("; "));
        let begin = database::begin_statement(self.session.pool(), &statements.join("; "));
        // Mark the transaction as open even after an error, because `begin` itself may have succeeded.
        let begun = self.control(begin.as_str()).await;
        self.state = TransactionState::Open;
        begun
    }

    async fn set_up(&mut self) -> Result<(), sqlx::Error> {
        if !self.is_set_up {
            let settings = self.settings() + session_reset::FORGET_SAVED;
            Box::pin(self.control(&settings)).await?;
            self.is_set_up = true;
        }
        Ok(())
    }

    fn settings(&self) -> String {
        let time = self.time_settings.iter();
        let time = time.flat_map(|time| [("timezone", &*time.time_zone), ("datestyle", &*time.date_style)]);
        let scope = if self.is_pooled { "local " } else { "" };
        let settings = SETTINGS.into_iter().chain(time);
        let settings = settings.map(|(name, value)| format!("set {scope}{name} = {value}; "));
        settings.chain(self.marker.statement()).collect()
    }

    /// Runs statements without parameters that never wait for long, such as `savepoint` and `set`.
    pub(crate) async fn control(&mut self, statements: &str) -> Result<(), sqlx::Error> {
        let statements = self.session.connection().execute(AssertSqlSafe(statements));
        let result = database::within(STATEMENT_TIMEOUT, statements).await;
        result.map(drop).inspect_err(|error| self.note_failure(error))
    }

    /// Runs a query, or a statement of the open transaction.
    pub(crate) async fn fetch(&mut self, statement: PgQuery<'_>) -> Result<Vec<PgRow>, sqlx::Error> {
        let rows = statement.fetch_all(self.session.connection()).await;
        rows.inspect_err(|error| self.note_failure(error))
    }

    /// Fails with [`StoreError::Refused`] if the token may not write.
    pub(crate) async fn check_token(
        &mut self,
        fence: &FenceName,
        token: &TokenDigest,
    ) -> Result<(), StoreError> {
        for row in self.fetch(refusal_query(fence, token)).await? {
            refusal(fence, token, &row)?.map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Returns whether the statement of a list may stay prepared.
    pub(crate) async fn admit_list(
        &mut self,
        statement: &str,
        relations: usize,
    ) -> Result<bool, sqlx::Error> {
        if self.lists.is_outdated() {
            // sqlx cannot close a single statement.
            let cleared = self.session.connection().clear_cached_statements().await;
            cleared.inspect_err(|error| self.note_failure(error))?;
            self.lists = PreparedLists::default();
        }
        Ok(self.lists.admit(statement, relations))
    }

    /// Runs a statement that writes. Outside a transaction it commits by itself, and must then return a row:
    /// see `database::autocommit`.
    pub(crate) async fn write(&mut self, statement: PgQuery<'_>) -> Result<Vec<PgRow>, sqlx::Error> {
        if self.is_in_transaction() {
            return self.fetch(statement).await;
        }
        self.state = TransactionState::Committing;
        let outcome = database::autocommit(self.session.connection(), statement).await;
        self.settle(outcome, TransactionState::Idle)
    }

    /// Sets a setting until the end of the transaction. That is the way to pass a user's data to the
    /// statements that are sent with the commit: they have no parameters, and can appear in the server's log.
    pub(crate) async fn set_local(&mut self, name: &str, value: &str) -> Result<(), sqlx::Error> {
        let query = sqlx::query("select pg_catalog.set_config($1, $2, true) is null");
        self.fetch(query.bind(name).bind(value)).await.map(drop)
    }

    /// Commits, if a transaction is open. The commit ends the request, so it also resets the session.
    pub(crate) async fn commit(&mut self) -> Result<(), sqlx::Error> {
        self.commit_between(&[], &[]).await.map(drop)
    }

    /// Like [`Self::commit`], with further statements in the same round trip. Returns their rows, followed by
    /// that of the reset. If a statement after the commit fails, only its rows and the later ones are
    /// missing.
    pub(crate) async fn commit_between(
        &mut self,
        before: &[&str],
        after: &[&str],
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        if !self.is_in_transaction() {
            return Ok(Vec::new());
        }
        self.state = TransactionState::Committing;
        let reset = self.caller.as_ref();
        let reset = reset.map(|_| session_reset::reset(self.has_rolled_back));
        let cleanup = Vec::from_iter(after.iter().copied().chain(reset.as_deref()));
        let sent = database::send_and_clean_up(self.session.connection(), before, &cleanup);
        let (outcome, has_ended) = Box::pin(sent).await;
        if matches!(outcome, CommitOutcome::Committed(_)) {
            self.is_saved |= self.caller.take().is_some() && !self.is_pooled;
            if !has_ended {
                self.failure = Some(ConnectionFailure::NotReset);
            }
        }
        let result = self.settle(outcome, TransactionState::Open);
        if has_ended && self.is_in_transaction() && self.is_usable() {
            // The commit has failed. Without a transaction, the rollback that follows would log a warning.
            let _ = Box::pin(self.control("begin")).await;
        }
        result
    }

    fn settle(
        &mut self,
        outcome: CommitOutcome,
        after_error: TransactionState,
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        match outcome {
            CommitOutcome::Committed(rows) => {
                self.state = TransactionState::Idle;
                Ok(rows)
            }
            CommitOutcome::RolledBack(error) => {
                self.note_failure(&error);
                self.state = after_error;
                Err(error)
            }
            CommitOutcome::Unknown(error) => {
                self.note_failure(&error);
                Err(error)
            }
        }
    }

    /// Ends the request: rolls back and resets the session, if a transaction is open. Returns whether the
    /// session is still usable.
    pub(crate) async fn roll_back(&mut self) -> bool {
        if self.is_usable() && self.is_in_transaction() {
            let statements = match self.caller.take() {
                Some(_) => session_reset::roll_back_and_reset(self.is_pooled),
                None => "rollback".to_owned(),
            };
            match Box::pin(self.control(&statements)).await {
                Ok(()) => self.state = TransactionState::Idle,
                Err(_) if self.has_timed_out() => {}
                Err(_) => self.failure = Some(ConnectionFailure::Broken),
            }
        }
        self.session.mark_used();
        self.is_usable()
    }

    /// Frees the memory of the longest statement and result so far, which sqlx would keep.
    pub(crate) fn shrink_buffers(&mut self) {
        self.session.connection().shrink_buffers();
    }

    /// Rolls back after an error, and prepares the session for queries that look for the cause. Returns
    /// `false` if the session is unusable.
    pub(crate) async fn restart(&mut self) -> bool {
        let is_usable = if self.needs_transaction() {
            self.is_usable()
        } else {
            self.roll_back().await
        };
        is_usable && self.begin_if_needed().await.is_ok()
    }

    fn note_failure(&mut self, error: &sqlx::Error) {
        // Reconnecting does not help behind a pooler, where a new connection gets the same Postgres sessions.
        self.has_outdated_plan |= is_outdated_plan(error) && !self.is_pooled;
        // Further statements on a terminated session fail with errors that hide the cause.
        if database::is_usable_after(error) || self.failure == Some(ConnectionFailure::TimedOut) {
            return;
        }
        if SqlState::TransactionTimeout.matches(error) {
            self.failure = Some(ConnectionFailure::TimedOut);
            return;
        }
        self.session.pool().replace_connections_after(error);
        let is_stale = self.state == TransactionState::Idle || database::is_from_read_only_server(error);
        self.failure = Some(if is_stale {
            ConnectionFailure::Stale
        } else {
            ConnectionFailure::Broken
        });
    }
}
