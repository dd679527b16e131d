//! Pool of connections to the primary, which can be any of several Postgres servers.
//!
//! sqlx connects to one server, but a URL can name several, as in libpq: `postgres://a:5432,b:5433/app`. If a
//! new connection does not open promptly, the pool polls all servers, and switches to the one that accepts
//! writes.

mod checkout;
mod connection_limit;
mod login_errors;
#[cfg(feature = "internal")]
mod other_driver;
mod schema_check;

use std::{
    collections::HashSet,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use sqlx::{
    PgConnection, PgPool,
    postgres::{PgConnectOptions, PgListener, PgPoolOptions},
};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio_util::task::AbortOnDropHandle;

use super::{
    connection_errors::{is_from_read_only_server, is_login_rejected},
    connection_shortage::ConnectionShortage,
    pool_connector::MAX_LOGIN_AGE,
    pool_limits::PoolLimits,
    pooler::{self, Pooler},
    primary_search::check_writable,
    server_group::ServerGroup,
    server_list::{ServerList, address},
    session_setup::{self, is_read_only},
    sqlx_gaps::{dropped_statement::clean_released_connection, encryption_fallback},
    timeouts::{CONNECT_TIMEOUT, PING_TIMEOUT, POOL_MAX_IDLE_WITHOUT_PING, within},
};
use crate::{
    database::{DatabaseError, QueueDeadline},
    net::server_url::UrlSource,
};

/// A pool of connections to the Postgres primary. Clones share the connections, and the pool derefs to sqlx's
/// [`PgPool`].
///
/// [`Self::open`] creates a pool that follows a failover between several servers. You can also convert your
/// own [`PgPool`] with [`From`]. Such a pool keeps its one server.
#[derive(Debug, Clone)]
pub struct PrimaryPool {
    pool: PgPool,
    /// `None` if this wraps the application's own pool.
    servers: Option<Arc<ServerGroup>>,
    has_logged_in: Arc<AtomicBool>,
    /// Limits how many connections the statements of this clone may use at a time. `None` means no limit.
    permits: Option<Arc<Semaphore>>,
    /// Until when those statements may wait for a permit.
    queue_deadline: QueueDeadline,
    /// The task that runs [`ConnectionShortage::close_idle`], in a pool of one connection.
    _close_idle: Option<Arc<AbortOnDropHandle<()>>>,
    /// Whether `warn_of_small_limit` has requested a check of the connection limit that has not run yet.
    is_limit_warning_due: Arc<AtomicBool>,
    /// See `until_starved`.
    starved: Arc<Notify>,
    /// See [`Self::for_current_schema`].
    needs_current_schema: bool,
}

/// Size of a connection pool.
#[derive(Debug, Clone)]
pub struct PoolSize {
    /// The maximum number of connections. Defaults to 16.
    pub connections: u32,
    /// How long a caller waits for a connection, unless the URL's `connect_timeout` is longer. Defaults to
    /// 5 s.
    pub acquire_timeout: Duration,
}

impl PoolSize {
    /// Returns this size with the default timeout.
    pub fn of(connections: u32) -> Self {
        Self {
            connections,
            ..Self::default()
        }
    }
}

impl Default for PoolSize {
    fn default() -> Self {
        Self {
            connections: 16,
            acquire_timeout: Duration::from_secs(5),
        }
    }
}

/// Creates a pool for the database at a URL, which can name several servers: `postgres://a:5432,b:5433/app`.
/// It does not connect until it is used.
///
/// A pool of one connection closes it soon after each use while the server runs short of connections.
///
/// # Errors
/// [`DatabaseError::Url`] if the URL cannot be used.
pub fn connect(url: impl Into<UrlSource>, size: &PoolSize) -> Result<PrimaryPool, DatabaseError> {
    Ok(connect_to(ServerGroup::from_source(url.into())?, size))
}

/// Makes a pool for one server. Does not connect yet.
pub(crate) fn connect_with(options: PgConnectOptions, size: &PoolSize) -> PrimaryPool {
    connect_to(ServerGroup::new(ServerList::of_options(options)), size)
}

fn connect_to(servers: ServerGroup, size: &PoolSize) -> PrimaryPool {
    let servers = Arc::new(servers);
    let options = servers.connector.first_server();
    // sqlx counts the time to connect as waiting. A serverless database takes long to wake up.
    let acquire_timeout = match servers.connector.connect_timeout {
        CONNECT_TIMEOUT => size.acquire_timeout,
        longer => size.acquire_timeout.max(longer),
    };
    let pool = PgPoolOptions::new()
        .max_connections(size.connections)
        .acquire_timeout(acquire_timeout)
        .test_before_acquire(false)
        .after_connect({
            let servers = servers.clone();
            move |connection, _| {
                let servers = servers.clone();
                Box::pin(async move {
                    let session = session_setup::prepare(connection).await;
                    servers.facts.record_session(&session);
                    session.map(drop)
                })
            }
        })
        .before_acquire({
            let servers = servers.clone();
            move |connection, metadata| {
                let is_current = servers.connector.is_current(metadata.age);
                Box::pin(async move { Ok(is_current && is_alive(connection, metadata.idle_for).await) })
            }
        })
        .after_release({
            let (servers, is_only) = (servers.clone(), size.connections == 1);
            move |connection, _| {
                let servers = servers.clone();
                Box::pin(async move {
                    let is_clean = clean_released_connection(connection).await?;
                    if is_clean && is_only {
                        servers.shortage.after_release(connection).await;
                    }
                    Ok(is_clean)
                })
            }
        })
        .connect_lazy_with(options);
    PrimaryPool::new(pool, servers)
}

/// Returns whether a connection can be used. After a long idle time it is checked with a query, because the
/// network may have dropped it silently, or the server may have become read-only. Other connections are used
/// at once, and replaced when a statement fails.
async fn is_alive(connection: &mut PgConnection, idle_for: Duration) -> bool {
    idle_for < POOL_MAX_IDLE_WITHOUT_PING
        || matches!(within(PING_TIMEOUT, is_read_only(connection)).await, Ok(false))
}

impl PrimaryPool {
    /// Creates a pool of up to 16 connections for the database at a URL. It does not connect until it is
    /// used.
    ///
    /// The URL can name several servers, as in `postgres://a:5432,b:5432/app`. The pool then uses the one
    /// that accepts writes, also after a failover.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Url`] if the URL is invalid, or has a parameter that fencegate cannot honour.
    pub fn open(url: &str) -> Result<Self, DatabaseError> {
        connect(url, &PoolSize::default())
    }

    fn new(pool: PgPool, servers: Arc<ServerGroup>) -> Self {
        let close_idle = (pool.options().get_max_connections() == 1).then(|| {
            let (pool, servers) = (pool.clone(), servers.clone());
            let task = tokio::spawn(async move { servers.shortage.close_idle(&pool).await });
            Arc::new(AbortOnDropHandle::new(task))
        });
        Self {
            servers: Some(servers),
            _close_idle: close_idle,
            ..pool.into()
        }
    }

    #[doc(hidden)]
    pub fn limits(&self) -> PoolLimits {
        PoolLimits::of(self.pool.options().get_max_connections())
    }

    /// Returns the same pool for acquisitions, which may use only some of its connections at a time. Each
    /// call creates separate permits.
    pub(crate) fn for_acquisitions(&self) -> Self {
        Self {
            permits: Some(Arc::new(Semaphore::new(self.limits().acquisitions))),
            ..self.clone()
        }
    }

    /// Returns a clone with the same permits, whose statements may wait for one until this deadline.
    pub(crate) fn with_queue_deadline(&self, queue_deadline: QueueDeadline) -> Self {
        Self {
            queue_deadline,
            ..self.clone()
        }
    }

    /// Returns how many statements hold a permit of this clone, or zero if it has no limit.
    pub(super) fn permits_in_use(&self) -> usize {
        let permits = self.permits.as_ref();
        permits.map_or(0, |permits| {
            self.limits().acquisitions - permits.available_permits()
        })
    }

    /// Waits for a permit of this clone. Gives up after the pool's timeout, or at the clone's
    /// [`QueueDeadline`] if that is later.
    pub(super) async fn reserve(&self) -> Result<Option<SemaphorePermit<'_>>, DatabaseError> {
        let Some(permits) = &self.permits else {
            return Ok(None);
        };
        let pool_timeout = self.pool.options().get_acquire_timeout();
        let permit = tokio::time::timeout(self.queue_deadline.extend(pool_timeout), permits.acquire()).await;
        Ok(permit.map_err(|_| sqlx::Error::PoolTimedOut)?.ok())
    }

    fn several_servers(&self) -> Option<&Arc<ServerGroup>> {
        self.servers
            .as_ref()
            .filter(|servers| servers.connector.list.has_several())
    }

    fn connect_timeout(&self) -> Duration {
        self.servers
            .as_ref()
            .map_or(CONNECT_TIMEOUT, |servers| servers.connector.connect_timeout)
    }

    /// Opens new connections with these options from now on. Open connections stay.
    pub(crate) fn replace_options(&self, options: PgConnectOptions) {
        let Some(servers) = &self.servers else {
            return self.pool.set_connect_options(options);
        };
        servers.connector.list.replace(options);
        servers
            .connector
            .set_options(&self.pool, servers.connector.first_server());
    }

    fn reload_login(&self, max_age: Duration) {
        if let Some(servers) = &self.servers {
            servers.connector.reload_login(&self.pool, max_age);
        }
    }

    /// After a failed attempt to connect with these options, returns whether there is a newer login to try.
    fn has_newer_login(&self, error: &sqlx::Error, used: &Arc<PgConnectOptions>) -> bool {
        is_login_rejected(error) && {
            self.reload_login(Duration::ZERO);
            !Arc::ptr_eq(used, &self.pool.connect_options())
        }
    }

    /// Reacts to an error that may affect all connections. After a timeout, or an error from a read-only
    /// server, they are replaced before their next use, because a former primary would refuse new tokens as
    /// stale. If the error reveals a pooler that was not detected, the pooler is recorded, and the next
    /// checkout replaces them. Does nothing for the application's own pool.
    #[doc(hidden)]
    pub fn replace_connections_after(&self, error: &sqlx::Error) {
        if let Some(servers) = &self.servers
            && pooler::has_mixed_up_statements(error)
        {
            servers.facts.record_pooler(Pooler::ForgetsStatements);
        }
        let is_timeout =
            matches!(error, sqlx::Error::Io(error) if error.kind() == std::io::ErrorKind::TimedOut);
        if let Some(servers) = &self.servers
            && (is_timeout || is_from_read_only_server(error))
        {
            servers.connector.replace_connections();
        }
    }

    /// Fails while many commits wait for a lost standby. Each of them keeps its session on the server, even
    /// after its client has given up. Without this check, clients that retry would use up the connections of
    /// all programs. The application's own pool is not checked.
    #[doc(hidden)]
    pub async fn check_standby(&self) -> Result<(), DatabaseError> {
        let Some(servers) = &self.servers else {
            return Ok(());
        };
        if !servers.facts.waits_for_standby.load(Ordering::Relaxed) {
            return Ok(());
        }
        // Boxed, because these futures are large, and every write's future would contain them.
        let mut connection = Box::pin(self.connection()).await?;
        let query = session_setup::waits_for_standby(&mut connection);
        let waits = Box::pin(within(PING_TIMEOUT, query)).await?;
        servers.facts.waits_for_standby.store(waits, Ordering::Relaxed);
        if waits {
            let cause = "earlier commits still wait for a synchronous standby: start it, or change \
                         synchronous_standby_names";
            return Err(DatabaseError::Unavailable(cause.into()));
        }
        Ok(())
    }

    /// Returns whether the pool is behind a pooler that can lose a prepared statement between two
    /// transactions, such as PgBouncer without `max_prepared_statements`. The pool learns this from the URL
    /// or from its connections, so the result can change to `true` later. It is always `false` for a pool
    /// that was converted from a [`PgPool`].
    pub fn forgets_statements(&self) -> bool {
        let servers = self.servers.as_ref();
        servers.is_some_and(|servers| *servers.facts.pooler.lock() == Pooler::ForgetsStatements)
    }

    /// Returns whether other clients may share the sessions of this pool, as far as its connections have
    /// shown. That cannot be ruled out for a pool that the caller made.
    #[doc(hidden)]
    pub fn is_pooled(&self) -> bool {
        let servers = self.servers.as_ref();
        servers.is_none_or(|servers| *servers.facts.pooler.lock() != Pooler::Absent)
    }

    /// Returns whether a connection that was checked out `age` ago is still usable, because the pool has not
    /// replaced its connections since.
    pub(crate) fn is_current(&self, age: Duration) -> bool {
        self.servers
            .as_ref()
            .is_none_or(|servers| servers.connector.is_current(age))
    }

    /// Returns whether this pool closes its only connection soon after each use, because the server is
    /// running short of connections.
    pub(crate) fn is_short_of_connections(&self) -> bool {
        self.servers
            .as_ref()
            .is_some_and(|servers| servers.shortage.is_short())
    }

    /// Returns whether this process may open a connection that listens for notifications. It may not with a
    /// pool of one, because hundreds of such processes may share the server. Nor may it behind a pooler,
    /// which would leave the `listen` in a session that other clients use.
    pub(crate) fn can_listen(&self) -> bool {
        self.pool.options().get_max_connections() > 1 && !self.is_pooled()
    }

    /// Opens a connection beside the pool that listens on a channel. Returns `None` if that fails, or if the
    /// server runs short of connections.
    pub(crate) async fn listen(&self, channel: &str) -> Option<PgListener> {
        self.reload_login(MAX_LOGIN_AGE);
        let options = PgConnectOptions::clone(&self.pool.connect_options()).application_name("fencegate");
        let pool = PgPoolOptions::new().max_connections(1).connect_lazy_with(options);
        let listen = async {
            if ConnectionShortage::default()
                .check(&mut *pool.acquire().await?)
                .await
            {
                return Ok(None);
            }
            let mut listener = PgListener::connect_with(&pool).await?;
            listener.eager_reconnect(false);
            listener.listen(channel).await?;
            Ok(Some(listener))
        };
        within(CONNECT_TIMEOUT, listen).await.ok()?
    }

    /// Searches for the primary now, instead of at the first statement. Does nothing unless the URL names
    /// several servers. If none of them accepts writes within the connect timeout, the pool stays as it is,
    /// and [`Self::problem`] returns the errors that the search has seen.
    ///
    /// # Cancel safety
    /// Dropping the future stops the search. The pool searches again when it needs a connection.
    pub async fn find_primary(&self) {
        if let Some(servers) = self.several_servers() {
            let search = servers.search.find_primary(&servers.connector, &self.pool);
            let _ = tokio::time::timeout(servers.connector.connect_timeout, search).await;
        }
    }

    /// Connects to every server of the URL, and returns one `host:port` for each that accepts writes now.
    /// More than one is a misconfiguration, because each of them would grant the same fence. Returns an empty
    /// list unless the URL names several servers.
    ///
    /// # Cancel safety
    /// Dropping the future closes these connections, which are not part of the pool.
    pub async fn writable_servers(&self) -> Vec<String> {
        let options = self
            .several_servers()
            .map_or(Vec::new(), |servers| servers.connector.list.all());
        let checks = options
            .iter()
            .map(|options| within(self.connect_timeout(), check_writable(options)));
        let mut starts = HashSet::new();
        let servers = join_all(checks).await.into_iter().flatten();
        let servers = servers.filter(|server| starts.insert(server.started_at.clone()));
        servers.map(|server| address(&server.options)).collect()
    }

    /// Returns whether any server of the URL is a standby now.
    #[doc(hidden)]
    pub async fn names_standby(&self) -> bool {
        let options = match self.several_servers() {
            Some(servers) => servers.connector.list.all(),
            None => vec![PgConnectOptions::clone(&self.pool.connect_options())],
        };
        let checks = options
            .iter()
            .map(|options| within(self.connect_timeout(), check_writable(options)));
        let mut errors = join_all(checks).await.into_iter().filter_map(Result::err);
        errors.any(|error| session_setup::is_standby(&error))
    }

    /// Connects to every server of the URL, and returns the `host:port` and the error of each that accepts no
    /// connection. Returns an empty list unless the URL names several servers.
    ///
    /// # Cancel safety
    /// Dropping the future closes these connections, which are not part of the pool.
    pub async fn unreachable_servers(&self) -> Vec<(String, DatabaseError)> {
        let options = self
            .several_servers()
            .map_or(Vec::new(), |servers| servers.connector.list.all());
        let attempts = options.iter().map(async |options| {
            match within(self.connect_timeout(), encryption_fallback::connect(options)).await {
                Ok((connection, _)) => {
                    let _ = sqlx::Connection::close(connection).await;
                    None
                }
                Err(error) => Some((address(options), self.connection_error(error))),
            }
        });
        join_all(attempts).await.into_iter().flatten().collect()
    }

    /// Returns why the pool cannot connect, or `None` if no problem is found. Use it after a timeout: sqlx
    /// retries failed connections, and does not report their errors.
    ///
    /// With one server, this opens a test connection. With several, it returns the errors from the search for
    /// the primary, until a search succeeds.
    ///
    /// # Cancel safety
    /// Dropping the future closes the test connection, which is not part of the pool.
    pub async fn problem(&self) -> Option<DatabaseError> {
        if let Some(servers) = self.several_servers() {
            let is_down = !servers.search.problems.lock().is_empty();
            return is_down.then(|| self.search_error(servers));
        }
        self.try_connection()
            .await
            .err()
            .map(|error| self.connection_error(error))
    }

    /// Returns whether the server is a standby now, or rejects the login. A request would hide both, because
    /// it waits for the primary, and open connections outlast a change of the password.
    pub(crate) async fn is_suspended(&self) -> bool {
        let connected = self.try_connection().await;
        connected.is_err_and(|error| session_setup::is_standby(&error) || is_login_rejected(&error))
    }

    /// Opens a test connection outside the pool. If that only works with TLS turned on or off, the pool
    /// adopts this setting.
    async fn try_connection(&self) -> Result<(), sqlx::Error> {
        self.reload_login(Duration::ZERO);
        let connect = async {
            let (mut connection, options) =
                encryption_fallback::connect(&self.pool.connect_options()).await?;
            let session = session_setup::prepare(&mut connection).await;
            if let Some(servers) = &self.servers {
                servers.connector.switch_if_changed(&self.pool, options);
                servers
                    .facts
                    .record_pooler(session.as_ref().map_or(Pooler::Absent, |session| session.pooler));
            }
            session.map(drop)
        };
        within(self.connect_timeout(), connect).await
    }
}

impl From<&PrimaryPool> for PrimaryPool {
    fn from(pool: &PrimaryPool) -> Self {
        pool.clone()
    }
}

impl From<&PgPool> for PrimaryPool {
    fn from(pool: &PgPool) -> Self {
        pool.clone().into()
    }
}

impl From<PgPool> for PrimaryPool {
    fn from(pool: PgPool) -> Self {
        Self {
            pool,
            servers: None,
            has_logged_in: Arc::default(),
            permits: None,
            queue_deadline: QueueDeadline::NONE,
            _close_idle: None,
            is_limit_warning_due: Arc::default(),
            starved: Arc::default(),
            needs_current_schema: false,
        }
    }
}

impl Deref for PrimaryPool {
    type Target = PgPool;

    fn deref(&self) -> &PgPool {
        &self.pool
    }
}
