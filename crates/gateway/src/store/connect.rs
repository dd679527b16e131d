//! Opens the store for records and rows together with the locks.

use std::sync::Arc;

use super::{ConnectError, MAX_CONNECTIONS, OpenDatabase, UrlSource, open_locks};
use crate::{lease::Locks, store::Store};

/// Like [`connect`](super::connect), and also returns the store for the records in the same database.
pub async fn open(store: &str, locks: Option<&str>) -> Result<(Locks, Arc<dyn Store>), ConnectError> {
    open_sources(store.into(), locks.map(Into::into), MAX_CONNECTIONS).await
}

/// Like [`open`], with a pool of this many connections to Postgres. If a URL comes from a file, new
/// connections get their login from that file.
///
/// If the server is short of connections, a pool of one closes its connection soon after each use.
pub async fn open_sources(
    store: UrlSource,
    locks: Option<UrlSource>,
    connections: u32,
) -> Result<(Locks, Arc<dyn Store>), ConnectError> {
    let (locks, database) = open_locks(&store, locks, connections).await?;
    let records: Arc<dyn Store> = match database {
        #[cfg(feature = "postgres-base")]
        OpenDatabase::Postgres(pool) => Arc::new(crate::store::postgres::PostgresStore::new(pool)),
        #[cfg(feature = "sqlite-base")]
        OpenDatabase::Sqlite(file) => {
            let path = super::sqlite_file(store.url()).ok_or(ConnectError::NoFile)?;
            Arc::new(crate::store::sqlite::SqliteStore::new(file, path))
        }
    };
    Ok((locks, records))
}
