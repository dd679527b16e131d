//! The servers behind a pool: which one is the primary, and what connections have learned about it.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use sqlx::{
    Connection, PgPool, Row,
    postgres::{PgConnectOptions, PgSslMode},
};
use tokio::{sync::watch, time::Instant};

use super::{
    connection_shortage::ConnectionShortage,
    pooler::Pooler,
    server_list::{ServerList, address},
    session_setup::{self, SessionFacts, is_read_only},
    sqlx_gaps::{encryption_fallback, settings::ConnectionSettings},
    timeouts::{CONNECT_TIMEOUT, within},
};
use crate::{database::DatabaseError, server_url::UrlSource};

/// Pause between two questions to a server, and before the first one: the pool may only be busy.
pub(super) const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// How old a login may be when a connection is opened with it. A login that fails is read again at once.
pub(super) const MAX_LOGIN_AGE: Duration = Duration::from_secs(1);

/// The servers of a URL.
#[derive(Debug)]
pub(super) struct ServerGroup {
    pub(super) list: ServerList,
    /// Locked until a new login has reached the pool.
    reloading: Mutex<()>,
    /// How long a server may take to accept a connection.
    pub(super) connect_timeout: Duration,
    /// When the primary was last found. Locked during a search, so that there is one at a time.
    found: tokio::sync::Mutex<Option<Instant>>,
    /// Why each server is not the primary, while there is none.
    pub(super) problems: Mutex<BTreeMap<String, String>>,
    /// Connections that were opened earlier are not used any more: see `PrimaryPool::replace_connections_after`.
    pub(super) replaced: watch::Sender<Option<Instant>>,
    /// The pooler that needs the most care, of all that connections have met.
    pub(super) pooler: Mutex<Pooler>,
    /// Set when `pooler::detect_sharing` has run. No connection prepares a statement before.
    pub(super) sharing_checked: tokio::sync::OnceCell<()>,
    /// Whether new connections have no cache of statements, because the pooler forgets them.
    pub(super) is_cache_off: AtomicBool,
    /// See [`SessionFacts::waits_for_standby`].
    pub(super) waits_for_standby: AtomicBool,
    /// Why this server can never be used. sqlx itself would go on trying.
    pub(super) refusal: Mutex<Option<String>>,
    pub(super) shortage: ConnectionShortage,
}

impl ServerGroup {
    /// Reads a connection string with one or several hosts.
    ///
    /// # Errors
    /// [`DatabaseError::Url`].
    pub(super) fn read(source: UrlSource) -> Result<Self, DatabaseError> {
        let settings = ConnectionSettings::read(source.url()).map_err(DatabaseError::Url)?;
        for warning in &settings.warnings {
            tracing::warn!("{warning}");
        }
        let (pooler, connect_timeout) = (settings.pooler, settings.connect_timeout);
        Ok(Self {
            pooler: Mutex::new(pooler),
            connect_timeout: connect_timeout.max(CONNECT_TIMEOUT),
            ..Self::new(ServerList::of_source(source, settings))
        })
    }

    pub(super) fn new(list: ServerList) -> Self {
        Self {
            list,
            reloading: Mutex::default(),
            connect_timeout: CONNECT_TIMEOUT,
            found: tokio::sync::Mutex::default(),
            problems: Mutex::default(),
            replaced: watch::Sender::new(None),
            pooler: Mutex::default(),
            sharing_checked: tokio::sync::OnceCell::new(),
            is_cache_off: AtomicBool::default(),
            waits_for_standby: AtomicBool::default(),
            refusal: Mutex::default(),
            shortage: ConnectionShortage::default(),
        }
    }

    pub(super) fn first(&self) -> PgConnectOptions {
        self.list.all().swap_remove(0)
    }

    /// Returns whether a connection that was opened so long ago can be used.
    pub(super) fn is_current(&self, age: Duration) -> bool {
        self.replaced
            .borrow()
            .is_none_or(|replaced| age < replaced.elapsed())
    }

    /// Has the pool replace its open connections before their next use.
    pub(super) fn replace_connections(&self) {
        self.replaced.send_replace(Some(Instant::now()));
    }

    /// Remembers what the connections of this pool have to expect.
    pub(super) fn meet(&self, session: &Result<SessionFacts, sqlx::Error>) {
        let session = match session {
            Ok(session) => session,
            Err(sqlx::Error::Configuration(cause)) => {
                *self.refusal.lock() = Some(cause.to_string());
                return;
            }
            Err(_) => return,
        };
        self.expect(session.pooler);
        self.waits_for_standby
            .store(session.waits_for_standby, Ordering::Relaxed);
    }

    /// Takes the care that this pooler needs from now on, whatever later connections find.
    pub(super) fn expect(&self, pooler: Pooler) {
        let mut expected = self.pooler.lock();
        *expected = pooler.max(*expected);
    }

    /// Has the pool open new connections with these options.
    pub(super) fn set_options(&self, pool: &PgPool, server: PgConnectOptions) {
        let server = match self.is_cache_off.load(Ordering::Relaxed) {
            true => server.statement_cache_capacity(0),
            false => server,
        };
        pool.set_connect_options(server);
    }

    /// Leads new connections to this server, and replaces the open ones.
    pub(super) fn lead_to(&self, pool: &PgPool, server: PgConnectOptions) {
        // Its login may have changed since it answered.
        self.set_options(
            pool,
            self.list.at(&address(&server)).ssl_mode(server.get_ssl_mode()),
        );
        self.replace_connections();
    }

    /// Has new connections use the login that the files have now. Open connections stay.
    pub(super) fn reload_login(&self, pool: &PgPool, max_age: Duration) {
        let _one_at_a_time = self.reloading.lock();
        if self.list.reload_logins(max_age) {
            self.set_options(pool, self.list.at(&address(&pool.connect_options())));
        }
    }

    /// Leads new connections to this server, unless they go there already, with the same encryption.
    pub(super) fn follow(&self, pool: &PgPool, server: PgConnectOptions) {
        let present = pool.connect_options();
        let is_plain = |options: &PgConnectOptions| matches!(options.get_ssl_mode(), PgSslMode::Allow);
        let is_moved = address(&server) != address(&present);
        if is_moved {
            tracing::info!(server = address(&server), "the database has another primary");
        }
        if is_plain(&server) && !is_plain(&present) {
            let server = address(&server);
            tracing::warn!(
                server,
                "connected without TLS, which failed: `fencegate doctor` says why"
            );
        }
        if is_moved || is_plain(&server) != is_plain(&present) {
            self.lead_to(pool, server);
        }
    }

    /// Asks all servers until one accepts writes, and leads the pool to it.
    pub(super) async fn find_primary(&self, pool: &PgPool) {
        let mut found = self.found.lock().await;
        if found.is_some_and(|found| found.elapsed() < SEARCH_PAUSE) {
            return;
        }
        let addresses = self.list.all().iter().map(address).collect::<Vec<_>>();
        let searches = addresses.iter().map(|address| self.until_writable(pool, address));
        let mut searches: FuturesUnordered<_> = searches.collect();
        let Some(primary) = searches.next().await else {
            return;
        };
        self.follow(pool, primary);
        self.problems.lock().clear();
        *found = Some(Instant::now());
    }

    /// Asks a server until it accepts writes. Returns the options that lead to it.
    async fn until_writable(&self, pool: &PgPool, address: &str) -> PgConnectOptions {
        loop {
            self.reload_login(pool, MAX_LOGIN_AGE);
            match within(self.connect_timeout, check_writable(&self.list.at(address))).await {
                Ok(server) => return server.options,
                Err(error) => {
                    let problem = encryption_fallback::with_remedy(error.to_string());
                    self.problems.lock().insert(address.to_owned(), problem);
                }
            }
            tokio::time::sleep(SEARCH_PAUSE).await;
        }
    }

    /// The error for a caller that got no connection.
    pub(super) fn error(&self) -> DatabaseError {
        let problems = self.problems.lock();
        if problems.is_empty() {
            return sqlx::Error::PoolTimedOut.into();
        }
        let problems: Vec<_> = problems
            .iter()
            .map(|(server, problem)| format!("{server}: {problem}"))
            .collect();
        DatabaseError::Unavailable(format!("no server accepts writes: {}", problems.join("; ")))
    }
}

/// A primary that accepts writes.
pub(super) struct WritableServer {
    pub(super) options: PgConnectOptions,
    /// Tells it from other servers, whichever address or pooler leads to it.
    pub(super) started_at: String,
}

/// Fails unless the server is a primary that accepts writes.
pub(super) async fn check_writable(options: &PgConnectOptions) -> Result<WritableServer, sqlx::Error> {
    let (mut connection, options) = encryption_fallback::connect(options).await?;
    session_setup::prepare(&mut connection).await?;
    if is_read_only(&mut connection).await? {
        return Err(std::io::Error::other("this server is read-only").into());
    }
    let start = sqlx::raw_sql("select extract(epoch from pg_postmaster_start_time())::text");
    let started_at = start.fetch_one(&mut connection).await?.try_get(0)?;
    connection.close().await?;
    Ok(WritableServer { options, started_at })
}
