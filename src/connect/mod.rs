//! Opening the database and the lock service that URLs name.

mod locks_options;

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

pub use self::locks_options::LocksOptions;
pub use crate::net::server_url::UrlSource;
use crate::{
    database::DatabaseError, error::Error, fence::Fences, lease::Locks, lock::LockService, net::url_scheme,
    text,
};

/// The default size of the pool of connections to Postgres.
pub const MAX_CONNECTIONS: u32 = 16;

/// The sizes that a user may choose for that pool. One connection has to remain for renewals while another
/// one is blocked.
pub const POOL_SIZES: RangeInclusive<u32> = 2..=1000;

/// Opens a database and the lock service that grants its leases, and returns their [`Locks`].
///
/// - `store` is the URL of the database: `postgres://user:password@host:5432/database`, or `sqlite:FILE`. If
///   you list several servers, as in `postgres://a:5432,b:5432/database`, fencegate uses the one that accepts
///   writes. Postgres URLs that were written for SQLAlchemy, Django, JDBC, Prisma or Rails work too, and so
///   does psql's `host=db dbname=app`.
/// - `locks` is the URL of the lock service: `etcd://a:2379,b:2379/prefix`,
///   `zookeeper://a:2181,b:2181/prefix`, `redis://host:6379` or `redlock://a:6379,b:6379,c:6379`. With
///   `None`, the database itself grants leases.
///
/// This does not connect to any server yet. If a server is down, the first call that needs it fails. An
/// SQLite file is created if it does not exist.
///
/// The locks open up to 16 connections to Postgres, and one more to listen for releases. [`LocksOptions`]
/// sets another limit.
///
/// ```no_run
/// # async fn example() -> Result<(), fencegate::ConnectError> {
/// let locks = fencegate::connect("postgres://localhost/app", Some("etcd://localhost:2379")).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// - [`ConnectError::StoreScheme`] or [`ConnectError::LocksScheme`] if a URL has an unknown scheme.
/// - [`ConnectError::MissingFeature`] if fencegate was compiled without the lock service.
/// - [`ConnectError::OtherDatabase`] if `locks` names a database other than `store`.
/// - [`ConnectError::NoFile`] if an SQLite URL has no file name.
/// - [`ConnectError::Database`] if `store` is invalid in another way, or the SQLite file cannot be opened.
/// - [`ConnectError::Locks`] if `locks` is invalid in another way.
///
/// The error's message never shows the URL that you gave, which may contain a password.
///
/// # Cancel safety
/// If you drop the future, nothing stays open. An SQLite file may already have been created.
pub async fn connect(store: &str, locks: Option<&str>) -> Result<Locks, ConnectError> {
    LocksOptions::new().connect(store, locks).await
}

/// Like [`connect`], but takes sqlx's options for a Postgres server, such as `pool.connect_options()`.
///
/// fencegate opens connections of its own, because those of your pool may all be busy when a lease has to be
/// renewed.
///
/// ```no_run
/// # async fn example(pool: sqlx::PgPool) -> Result<(), fencegate::ConnectError> {
/// let locks = fencegate::connect_with(&pool.connect_options(), None).await?; // Postgres grants the leases
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Only an unusable `locks` causes an error: [`ConnectError::LocksScheme`], [`ConnectError::MissingFeature`],
/// [`ConnectError::OtherDatabase`] or [`ConnectError::Locks`].
///
/// # Cancel safety
/// If you drop the future, nothing stays open.
#[cfg(feature = "postgres-base")]
pub async fn connect_with(
    options: &sqlx::postgres::PgConnectOptions,
    locks: Option<&str>,
) -> Result<Locks, ConnectError> {
    LocksOptions::new().connect_with(options, locks).await
}

#[cfg(feature = "postgres-base")]
impl Locks {
    /// Sets the options for new connections to Postgres, for example after a password or an IAM token has
    /// changed. Open connections and held leases are not affected. This does nothing for SQLite.
    ///
    /// The options replace the URL or the options that were given first, and must lead to the same database.
    pub fn set_connect_options(&self, options: sqlx::postgres::PgConnectOptions) {
        if let Some(pool) = self.fences().postgres_pool() {
            pool.replace_options(options);
        }
    }
}

/// Validates both URLs as [`connect`] does, without contacting a server. It neither creates nor opens an
/// SQLite file, so it cannot report errors of that file.
pub async fn check(store: &str, locks: Option<&str>) -> Result<(), ConnectError> {
    match database_kind(store) {
        #[cfg(feature = "postgres-base")]
        "postgres" => drop(open_postgres(store.into(), MAX_CONNECTIONS)?),
        #[cfg(feature = "sqlite-base")]
        "sqlite" => drop(sqlite_file(store).ok_or(ConnectError::NoFile)?),
        other => return Err(ConnectError::StoreScheme(other.to_owned())),
    }
    open_lock_service(locks.map(Into::into), store).await.map(drop)
}

/// Returns `postgres` for all URLs of Postgres, and otherwise the scheme.
fn database_kind(url: &str) -> &str {
    let url = text::trim(url);
    match url_scheme::strip_postgres(url) {
        Some(_) => "postgres",
        None if url_scheme::is_keyword_string(url) => "postgres",
        None => url_scheme::of(url),
    }
}

/// The connections to a database, which its fences and its store share.
pub enum OpenDatabase {
    /// The pool of a server.
    #[cfg(feature = "postgres-base")]
    Postgres(crate::database::postgres::PrimaryPool),
    /// A file.
    #[cfg(feature = "sqlite-base")]
    Sqlite(crate::database::sqlite::SqliteFile),
}

impl OpenDatabase {
    #[cfg_attr(
        not(feature = "postgres-base"),
        allow(unused_variables, reason = "SQLite is a file")
    )]
    async fn open(source: &UrlSource, connections: u32) -> Result<Self, ConnectError> {
        match database_kind(source.url()) {
            #[cfg(feature = "postgres-base")]
            "postgres" => Ok(Self::Postgres(open_postgres(source.clone(), connections)?)),
            #[cfg(feature = "sqlite-base")]
            "sqlite" => {
                let path = sqlite_file(source.url()).ok_or(ConnectError::NoFile)?;
                Ok(Self::Sqlite(
                    crate::database::sqlite::SqliteFile::open(&path).await?,
                ))
            }
            other => Err(ConnectError::StoreScheme(other.to_owned())),
        }
    }

    fn fences(&self) -> Arc<dyn Fences> {
        match self {
            #[cfg(feature = "postgres-base")]
            Self::Postgres(pool) => Arc::new(crate::fence::postgres::PostgresFences::new(pool)),
            #[cfg(feature = "sqlite-base")]
            Self::Sqlite(file) => Arc::new(crate::fence::sqlite::SqliteFences::new(file.clone())),
        }
    }
}

/// Opens the database and the lock service. Returns their locks, and the database.
pub async fn open_locks(
    store: &UrlSource,
    locks: Option<UrlSource>,
    connections: u32,
) -> Result<(Locks, OpenDatabase), ConnectError> {
    let service = open_lock_service(locks, store.url()).await?;
    let database = OpenDatabase::open(store, connections).await?;
    Ok((Locks::new(database.fences(), service), database))
}

#[cfg(feature = "postgres-base")]
fn open_postgres(
    source: UrlSource,
    connections: u32,
) -> Result<crate::database::postgres::PrimaryPool, DatabaseError> {
    use crate::database::postgres::{PoolSize, connect};
    connect(source, &PoolSize::of(connections))
}

/// Returns the file of an SQLite URL. Ignores the parameters that other programs add, and the white space at
/// the end of a copied line. Otherwise they would lead to another file, which would have locks of its own.
pub fn sqlite_file(url: &str) -> Option<PathBuf> {
    let file = text::trim(url).strip_prefix("sqlite:")?;
    let file = file.strip_prefix("//").unwrap_or(file);
    let name = text::trim(file.split_once('?').map_or(file, |(name, _)| name));
    // A file that exists under the whole text has the fences. A new one would restart their token numbers.
    let spellings = [
        file,
        &format!("{name}\r"),
        &format!("{name} "),
        &format!("{name}\n"),
    ];
    let exists = |name: &&&str| Path::new(name).exists();
    let found = [name].iter().chain(&spellings).find(exists).copied();
    Some(PathBuf::from(found.unwrap_or(name))).filter(|file| !file.as_os_str().is_empty())
}

/// Opens the lock service as [`connect`] does, without the database. Returns `None` if the database itself
/// grants leases.
pub async fn open_lock_service(
    source: Option<UrlSource>,
    store: &str,
) -> Result<Option<Arc<dyn LockService>>, ConnectError> {
    let Some(source) = source else { return Ok(None) };
    let (url, store) = (source.url(), text::trim(store));
    if url == store || url == database_kind(store) {
        return Ok(None);
    }
    match database_kind(url) {
        #[cfg(feature = "etcd")]
        "etcd" | "etcds" => Ok(Some(Arc::new(
            crate::lock::etcd::EtcdLocks::connect(source.clone()).await?,
        ))),
        #[cfg(feature = "zookeeper")]
        "zookeeper" | "zookeepers" => Ok(Some(Arc::new(crate::lock::zookeeper::ZookeeperLocks::new(
            source.clone(),
        )?))),
        #[cfg(feature = "redis")]
        "redis" | "rediss" | "redis+sentinel" | "rediss+sentinel" => Ok(Some(Arc::new(
            crate::lock::redis::RedisLocks::connect(source.clone())?,
        ))),
        #[cfg(feature = "redis")]
        "redlock" | "redlocks" => Ok(Some(Arc::new(crate::lock::redlock::Redlock::connect(
            source.clone(),
        )?))),
        "postgres" | "postgresql" | "sqlite" => Err(ConnectError::OtherDatabase),
        other => Err(match feature_of(other) {
            Some(feature) => ConnectError::MissingFeature(feature),
            None => ConnectError::LocksScheme(other.to_owned()),
        }),
    }
}

/// Returns the Cargo feature that adds the lock service with this scheme.
fn feature_of(scheme: &str) -> Option<&'static str> {
    match scheme {
        "etcd" | "etcds" => Some("etcd"),
        "zookeeper" | "zookeepers" => Some("zookeeper"),
        "redis" | "rediss" | "redis+sentinel" | "rediss+sentinel" | "redlock" | "redlocks" => Some("redis"),
        _ => None,
    }
}

/// The schemes that a database URL can have. An error suggests one of them for an unknown scheme.
const STORE_SCHEMES: &[&str] = &["postgres", "postgresql", "sqlite"];

/// The same for the URL of a lock service.
const LOCK_SERVICE_SCHEMES: &[&str] = &[
    "etcd",
    "etcds",
    "zookeeper",
    "zookeepers",
    "redis",
    "rediss",
    "redis+sentinel",
    "rediss+sentinel",
    "redlock",
    "redlocks",
    "postgres",
    "postgresql",
    "sqlite",
];

/// The error for a database or a lock service that cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The database URL has this unknown scheme.
    #[error("the database URL begins with {0:?}, which is unknown{hint}: use postgres://user@host:5432/database or sqlite:FILE", hint = url_scheme::hint(.0, STORE_SCHEMES))]
    StoreScheme(String),
    /// The URL of the lock service has this unknown scheme.
    #[error(
        "the URL of the lock service begins with {0:?}, which is unknown{hint}: use etcd://host:2379,host:2379/prefix, \
         zookeeper://host:2181,host:2181/prefix, redis://host:6379, redlock://host:6379,host:6379,host:6379, \
         or omit it to have the store grant leases",
        hint = url_scheme::hint(.0, LOCK_SERVICE_SCHEMES)
    )]
    LocksScheme(String),
    /// This build does not include the lock service. The string is the Cargo feature that adds it.
    #[error("fencegate was compiled without this lock service: run `cargo add fencegate --features {0}`")]
    MissingFeature(&'static str),
    /// The URL of the lock service names another database. Only the database that is fenced can grant leases.
    #[error("--locks cannot name another database: omit it to have the store grant leases")]
    OtherDatabase,
    /// The URL is `sqlite:` without a file name.
    #[error("sqlite: needs a file name, such as sqlite:fencegate.db")]
    NoFile,
    /// The database URL is invalid, or the SQLite file cannot be opened.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The lock service cannot be set up, for example because its URL is invalid.
    #[error(transparent)]
    Locks(#[from] Error),
}
