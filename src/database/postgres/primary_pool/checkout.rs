//! Taking a connection out of the pool.
//!
//! If no connection is idle, sqlx logs in, and goes on trying while the server or the role has no connection
//! to spare. So each login races against the connections that other callers return.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use sqlx::{Postgres, pool::PoolConnection, postgres::PgConnectOptions};
use tokio::{sync::watch, time::Instant};

use super::{PrimaryPool, connection_limit::SMALL_POOL};
use crate::database::{
    DatabaseError,
    postgres::{
        connection_errors::{is_cut_off, is_dead_connection, is_login_rejected, is_usable_after},
        pool_connector::MAX_LOGIN_AGE,
        pooler,
        primary_search::SEARCH_PAUSE,
        revision::require_revision,
        session_setup::is_read_only,
        sqlx_gaps::encryption_fallback,
        timeouts::{PING_TIMEOUT, within},
    },
};

/// Pause between two polls for an idle connection, while a new one is being opened.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// The pool is starved if a caller has waited this long for a connection.
const STARVATION_TIME: Duration = Duration::from_millis(250);

impl PrimaryPool {
    /// Detects, once for each pool, whether a connection which seems to be direct goes through a pooler, and
    /// records the result. A pooler is not an error.
    async fn check_sharing(&self, connection: &mut PoolConnection<Postgres>) -> Result<(), sqlx::Error> {
        let Some(servers) = self.servers.as_ref().filter(|_| !self.is_pooled()) else {
            return Ok(());
        };
        // Boxed, because the future is large, and every statement's future would contain it.
        let check = move || {
            Box::pin(async move {
                let options = self.pool.connect_options();
                let timeout = self.pool.options().get_acquire_timeout();
                let found = within(timeout, pooler::detect_sharing(connection, &options)).await;
                found.map(|pooler| servers.facts.record_pooler(pooler))
            })
        };
        servers
            .facts
            .sharing_checked
            .get_or_try_init(check)
            .await
            .copied()
    }

    /// Takes an idle connection, or opens one to the present primary.
    pub(in crate::database::postgres) async fn connection(
        &self,
    ) -> Result<PoolConnection<Postgres>, DatabaseError> {
        // Until the first check has passed, each idle connection may turn out to be dead.
        let mut retries = self.pool.size() + 1;
        loop {
            let begun = Instant::now();
            let mut connection = self.any_connection().await?;
            self.has_logged_in.store(true, Ordering::Relaxed);
            let revision = match self.check_sharing(&mut connection).await {
                Ok(()) => self.revision_to_check(&mut connection).await,
                Err(error) => Err(error),
            };
            match revision {
                Ok(Some(revision)) => require_revision(revision)?,
                Ok(None) => {}
                Err(error) => {
                    connection.close_on_drop();
                    // The server may have restarted, or the password may have changed, since it was opened.
                    if retries == 0 || !(is_dead_connection(&error) || is_login_rejected(&error)) {
                        return Err(error.into());
                    }
                    retries -= 1;
                    continue;
                }
            }
            if let Err(error) = self.check_small_limit(&mut connection).await
                && !is_usable_after(&error)
            {
                connection.close_on_drop();
                continue;
            }
            let Some(servers) = self.servers.as_ref().filter(|_| self.forgets_statements()) else {
                return Ok(connection);
            };
            // The connections that detected the pooler still have a statement cache, so replace them.
            if !servers.connector.is_cache_off.swap(true, Ordering::Relaxed) {
                servers
                    .connector
                    .switch_to(&self.pool, PgConnectOptions::clone(&self.pool.connect_options()));
            }
            if self.is_current(begun.elapsed()) {
                return Ok(connection);
            }
            connection.close_on_drop();
        }
    }

    /// Waits until a caller has got no connection for a while. Code that keeps connections for itself should
    /// then close those that it can spare.
    #[doc(hidden)]
    pub async fn until_starved(&self) {
        self.starved.notified().await;
    }

    /// Waits for an idle connection, and signals starvation meanwhile. It never takes one behind a pooler
    /// that forgets statements.
    async fn idle_connection(&self) -> Result<PoolConnection<Postgres>, sqlx::Error> {
        let begun = Instant::now();
        loop {
            tokio::time::sleep(IDLE_PAUSE).await;
            if begun.elapsed() >= STARVATION_TIME {
                self.starved.notify_waiters();
            }
            let refusal = self
                .servers
                .as_ref()
                .and_then(|servers| servers.facts.configuration_error.lock().take());
            if let Some(refusal) = refusal {
                return Err(sqlx::Error::Configuration(refusal.into()));
            }
            if self.forgets_statements() {
                continue;
            }
            if let Some(mut connection) = self.pool.try_acquire() {
                if let Ok(false) = within(PING_TIMEOUT, is_read_only(&mut connection)).await {
                    return Ok(connection);
                }
                connection.close_on_drop();
            }
        }
    }

    /// Returns a new connection or an idle one, whichever comes first.
    ///
    /// While the pool is small, a login that loses this race goes on, and joins the pool. Otherwise a pool
    /// that is far from its server would never grow, and would begin a login for each statement. Further
    /// logins end with their request: on a full server, they would take the connections that the application
    /// frees later.
    async fn new_or_idle_connection(&self) -> Result<PoolConnection<Postgres>, sqlx::Error> {
        let small_size = self.pool.options().get_max_connections().min(SMALL_POOL);
        let is_needed = self.pool.num_idle() == 0 && self.pool.size() < small_size;
        let servers = self.servers.as_ref().filter(|_| is_needed);
        let replaced = servers.map(|servers| servers.connector.replaced_at.subscribe());
        let mut login = Box::pin(self.pool.acquire());
        let idle = tokio::select! {
            biased;
            acquired = &mut login => return acquired,
            idle = self.idle_connection() => idle?,
        };
        if let Some(replaced) = replaced {
            tokio::spawn(finish_login(login, replaced));
        }
        Ok(idle)
    }

    /// Returns whether connecting may succeed if TLS is turned on or off. The options of an application's own
    /// pool are never changed.
    fn may_fall_back(&self, error: &sqlx::Error) -> bool {
        self.servers.is_some() && encryption_fallback::depends_on_encryption(error)
    }

    async fn any_connection(&self) -> Result<PoolConnection<Postgres>, DatabaseError> {
        if self.pool.num_idle() == 0 {
            self.reload_login(MAX_LOGIN_AGE);
        }
        let Some(servers) = self.several_servers() else {
            let give_up = Instant::now() + self.connect_timeout();
            let mut has_fallen_back = false;
            let error = loop {
                let options = self.pool.connect_options();
                match self.new_or_idle_connection().await {
                    Ok(connection) => return Ok(connection),
                    // The server is restarting. sqlx itself only retries if the connection is refused.
                    Err(error) if is_cut_off(&error) && Instant::now() < give_up => {
                        tokio::time::sleep(SEARCH_PAUSE).await;
                    }
                    Err(error) if self.has_newer_login(&error, &options) => {}
                    Err(error) if !has_fallen_back && self.may_fall_back(&error) => {
                        has_fallen_back = true;
                        if let Err(error) = self.try_connection().await {
                            break error;
                        }
                    }
                    Err(error) => break error,
                }
            };
            // The password may be in the middle of a rotation. Report an outage, so that a leader keeps
            // retrying.
            if is_login_rejected(&error) && self.has_logged_in.load(Ordering::Relaxed) {
                let cause = format!("it rejects a login that it has accepted before: {error}");
                return Err(DatabaseError::Unavailable(cause));
            }
            // The size counts attempts in progress, too.
            let is_full = self.pool.size() >= self.pool.options().get_max_connections();
            let problem = match error {
                sqlx::Error::PoolTimedOut if !is_full => self.problem().await,
                _ => None,
            };
            return Err(problem.unwrap_or_else(|| self.connection_error(error)));
        };
        let give_up = Instant::now() + self.pool.options().get_acquire_timeout();
        loop {
            let server = self.pool.connect_options();
            let acquire = async {
                if self.pool.size() == 0 {
                    servers.search.find_primary(&servers.connector, &self.pool).await;
                }
                match self.new_or_idle_connection().await {
                    Ok(connection) => Ok(connection),
                    Err(_) => self.idle_connection().await,
                }
            };
            // An attempt to connect to the old primary may hang, so abandon it once a new primary is found.
            let is_moved = async {
                while Arc::ptr_eq(&server, &self.pool.connect_options()) {
                    tokio::time::sleep(SEARCH_PAUSE).await;
                    servers.search.find_primary(&servers.connector, &self.pool).await;
                }
            };
            tokio::select! {
                Ok(connection) = acquire => return Ok(connection),
                () = is_moved => {}
                () = tokio::time::sleep_until(give_up) => return Err(self.search_error(servers)),
            }
        }
    }
}

/// Completes a login whose caller is gone, unless the pool replaces its connections first. A login to a
/// former primary may hang, and would occupy a slot of the pool that the new primary needs.
async fn finish_login(login: impl Future, mut replaced: watch::Receiver<Option<Instant>>) {
    tokio::select! {
        biased;
        _ = replaced.changed() => {}
        _ = login => {}
    }
}
