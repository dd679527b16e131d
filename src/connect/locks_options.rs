//! The options for opening [`Locks`].

use super::{ConnectError, MAX_CONNECTIONS, POOL_SIZES, UrlSource, open_locks};
use crate::lease::Locks;

/// Options for opening [`Locks`].
///
/// ```no_run
/// # async fn example() -> Result<(), fencegate::ConnectError> {
/// let options = fencegate::LocksOptions::new().max_connections(4);
/// let locks = options.connect("postgres://localhost/app", None).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct LocksOptions {
    max_connections: Option<u32>,
}

impl LocksOptions {
    /// Returns the default options, which [`connect`](crate::connect()) uses.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets how many connections to Postgres the locks may open and keep. The default is 16. A number below 2
    /// counts as 2, and one above 1,000 as 1,000. SQLite ignores this option.
    ///
    /// While a caller waits for a lock, one more connection can listen for releases. Postgres must allow all
    /// of these connections in addition to those of your own pool.
    ///
    /// Four connections are enough for a worker. More of them help if many tasks acquire locks at once, above
    /// all far from Postgres. With only two, blocked acquisitions can take both, and hold up a renewal. The
    /// locks cannot see the limit of a pooler.
    #[must_use]
    pub fn max_connections(mut self, connections: u32) -> Self {
        self.max_connections = Some(connections.clamp(*POOL_SIZES.start(), *POOL_SIZES.end()));
        self
    }

    /// Like [`connect`](crate::connect()), with these options.
    ///
    /// # Errors
    /// Returns a [`ConnectError`] in the cases that [`connect`](crate::connect()) lists.
    ///
    /// # Cancel safety
    /// If you drop the future, nothing stays open. An SQLite file may already have been created.
    pub async fn connect(self, store: &str, locks: Option<&str>) -> Result<Locks, ConnectError> {
        let store = UrlSource::from(store);
        let locks = locks.map(UrlSource::from);
        let connections = self.pool_size();
        self.open(async move { Ok(open_locks(&store, locks, connections).await?.0) })
            .await
    }

    /// Like [`connect_with`](crate::connect_with), with these options.
    ///
    /// # Errors
    /// Returns a [`ConnectError`] in the cases that [`connect_with`](crate::connect_with) lists.
    ///
    /// # Cancel safety
    /// If you drop the future, nothing stays open.
    #[cfg(feature = "postgres-base")]
    pub async fn connect_with(
        self,
        options: &sqlx::postgres::PgConnectOptions,
        locks: Option<&str>,
    ) -> Result<Locks, ConnectError> {
        use crate::{
            database::postgres::{PoolSize, connect_with},
            fence::postgres::PostgresFences,
        };

        let options = options.clone();
        let locks = locks.map(str::to_owned);
        let size = PoolSize::of(self.pool_size());
        self.open(async move {
            let service = super::open_lock_service(locks.as_deref().map(Into::into), "postgres://").await?;
            let fences = PostgresFences::new(connect_with(options, &size));
            Ok(Locks::new(std::sync::Arc::new(fences), service))
        })
        .await
    }

    fn pool_size(&self) -> u32 {
        self.max_connections.unwrap_or(MAX_CONNECTIONS)
    }

    async fn open(
        self,
        open: impl Future<Output = Result<Locks, ConnectError>> + Send + 'static,
    ) -> Result<Locks, ConnectError> {
        let locks = Locks::on_own_thread(open).await?;
        #[cfg(feature = "postgres-base")]
        if self.max_connections.is_none()
            && let Some(pool) = locks.fences().postgres_pool()
        {
            pool.warn_of_small_limit();
        }
        Ok(locks)
    }
}
