//! Opens the store for records and rows together with the locks.

use std::sync::Arc;

use fencegate::{
    ConnectError, Locks,
    internal::connect::{MAX_CONNECTIONS, OpenDatabase, UrlSource, open_locks, sqlite_file},
};

use super::{Store, postgres::PostgresStore, sqlite::SqliteStore};

/// Like [`fencegate::connect`], and also returns the store for the records in the same database.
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
        OpenDatabase::Postgres(pool) => Arc::new(PostgresStore::new(pool)),
        OpenDatabase::Sqlite(file) => {
            let path = sqlite_file(store.url()).ok_or(ConnectError::NoFile)?;
            Arc::new(SqliteStore::new(file, path))
        }
    };
    Ok((locks, records))
}
