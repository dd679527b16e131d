//! Connections to the databases, shared by the stores and by the lock services that live in the same ones.

#[cfg(feature = "postgres-base")]
pub(crate) mod commit;
#[cfg(feature = "postgres-base")]
mod connection_shortage;
#[cfg(feature = "postgres-base")]
pub(crate) mod direct_session;
#[cfg(feature = "postgres-base")]
mod encryption_fallback;
mod id;
#[cfg(feature = "postgres-base")]
pub(crate) mod kept_connection;
#[cfg(feature = "postgres-base")]
mod pooler;
#[cfg(feature = "postgres-base")]
pub mod postgres;
#[cfg(feature = "postgres-base")]
pub(crate) mod primary_pool;
#[cfg(feature = "postgres-base")]
pub(crate) mod replication_warning;
#[cfg(feature = "sqlite-base")]
mod restored_file;
#[cfg(feature = "postgres-base")]
pub mod schema;
#[cfg(feature = "postgres-base")]
mod server_list;
#[cfg(feature = "postgres-base")]
mod session;
#[cfg(feature = "postgres-base")]
mod settings;
#[cfg(feature = "sqlite-base")]
pub mod sqlite;
#[cfg(feature = "postgres-base")]
pub(crate) mod timestamp;

pub use id::DatabaseId;

/// Includes the files of a folder in `migrations/`, in order.
#[cfg(feature = "sqlite-base")]
macro_rules! include_migrations {
    ($folder:literal: $($name:literal)*) => {
        crate::database::migrator(&[$(($name, include_str!(concat!("../../migrations/", $folder, "/", $name, ".sql")))),*])
    };
}
#[cfg(feature = "sqlite-base")]
use include_migrations;

/// Returns migrations from their names, such as `20261217000000_create_tables`, and their SQL. sqlx's own macro would
/// compile sqlx with its databases once more.
#[cfg(feature = "sqlite-base")]
fn migrator(files: &[(&str, &'static str)]) -> sqlx::migrate::Migrator {
    use sqlx::{
        SqlSafeStr,
        migrate::{Migration, MigrationType, Migrator},
    };
    let migrations = files.iter().map(|(name, sql)| {
        let (version, description) = name
            .split_once('_')
            .expect("a migration has a version and a description");
        let version = version.parse().expect("the version of a migration is a number");
        Migration::new(
            version,
            description.replace('_', " ").into(),
            MigrationType::Simple,
            sql.into_sql_str(),
            false,
        )
    });
    Migrator::with_migrations(migrations.collect())
}

/// Why the database did not do as it was asked.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The URL cannot be used.
    #[error("the database URL cannot be used: {0}")]
    Url(String),
    /// There is no connection, it broke before the commit was sent, or the server is read-only. Nothing was
    /// changed.
    #[error("the database is unavailable: {0}")]
    Unavailable(String),
    /// The connection broke during the commit, which may have happened or not.
    #[error("the database's response was lost, so a commit may have happened or not: {0}")]
    OutcomeUnknown(String),
    /// The schema is missing, or older than this program.
    #[error("fencegate's tables are missing or too old: run `fencegate migrate --store URL` ({0})")]
    NotMigrated(String),
    /// The database role lacks a right. Nothing was changed.
    #[error("the database role lacks a right: {0}")]
    NotPermitted(String),
    /// Another transaction was in the way. Nothing was changed, and the same call may succeed.
    #[error("the transaction conflicted with another one, and nothing was changed: try again ({0})")]
    Conflict(String),
    /// The fence is held by a lock of another lock service. Nothing was changed.
    #[error("{0}")]
    LockedElsewhere(String),
    /// Too many calls wait for the database. Nothing was changed.
    #[error("too many writes are waiting for the database, and nothing was changed: try again later")]
    Overloaded,
    /// The tables contain data that fencegate did not write.
    #[error("fencegate's tables contain {0} that fencegate did not write")]
    Corrupt(String),
    /// Any other error of the database. Nothing was changed.
    #[error("the database refused: {0}")]
    Refused(String),
}

impl DatabaseError {
    /// Returns `true` if nothing was changed and the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Conflict(_) | Self::Overloaded)
    }

    /// The error of a commit that may have happened in spite of this error.
    #[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
    pub(crate) fn outcome_unknown(error: &sqlx::Error) -> Self {
        Self::OutcomeUnknown(match Self::classify(error) {
            Self::Unavailable(text) => text,
            _ => error.to_string(),
        })
    }
}

/// The error of a statement before the commit.
#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
impl From<sqlx::Error> for DatabaseError {
    fn from(error: sqlx::Error) -> Self {
        Self::classify(&error)
    }
}

#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
impl DatabaseError {
    /// Returns what an error means in a statement of fencegate's own.
    pub(crate) fn classify(error: &sqlx::Error) -> Self {
        use sqlx::Error as E;
        match error {
            E::Configuration(error) => Self::Url(error.to_string()),
            E::PoolTimedOut => {
                Self::Unavailable("no connection was free in time, or none could be opened".into())
            }
            E::Database(error) => {
                let code = error.code().unwrap_or_default();
                let text = error.message().to_owned();
                match code.as_ref() {
                    _ if is_read_only_server(&**error) => Self::Unavailable(text),
                    // Postgres: serialization failure, deadlock.
                    "40001" | "40P01" => Self::Conflict(text),
                    // Postgres: lock not available. The hint of a blocked takeover names the missing grant.
                    #[cfg(feature = "postgres-base")]
                    "55P03" => Self::Conflict(postgres::message_with_hint(&**error)),
                    // Postgres: the session was ended because it was idle in a transaction.
                    "25P03" => Self::Unavailable(text),
                    // Postgres: a prepared statement is missing, or is there already.
                    #[cfg(feature = "postgres-base")]
                    "26000" | "42P05" => Self::Url(postgres::MIXED_UP_STATEMENTS.into()),
                    // Undefined table, schema, function, column.
                    "42P01" | "3F000" | "42883" | "42703" => Self::NotMigrated(text),
                    // Postgres: the rules for connections refuse this one.
                    #[cfg(feature = "postgres-base")]
                    "28000" => Self::Refused(encryption_fallback::with_remedy(text)),
                    // Insufficient privilege.
                    "42501" => Self::NotPermitted(text),
                    // fencegate.acquire and fencegate.take.
                    "ZF007" => Self::LockedElsewhere(text),
                    // SQLite: busy and locked, with their extended codes.
                    "5" | "6" | "261" | "262" | "517" | "518" => Self::Conflict(text),
                    // SQLite: the disk is full.
                    "13" => Self::Unavailable(text),
                    // SQLite: an I/O error, with its extended codes. SQLSTATEs are longer.
                    code if code.len() < 5 && code.parse().is_ok_and(|code: u16| code & 0xff == 10) => {
                        Self::Unavailable(text)
                    }
                    // Connection failure, insufficient resources, operator intervention, system error.
                    code if ["08", "53", "57", "58"].contains(&code.get(..2).unwrap_or_default()) => {
                        Self::Unavailable(text)
                    }
                    _ if text.starts_with("no such table") => Self::NotMigrated(text),
                    _ => Self::Refused(text),
                }
            }
            #[cfg(feature = "postgres-base")]
            E::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                Self::Unavailable(encryption_fallback::with_remedy(error.to_string()))
            }
            E::Io(error) => {
                let text = error.to_string();
                let cause = text.split_once(" (os error").map_or(&*text, |(cause, _)| cause);
                Self::Unavailable(cause.to_owned())
            }
            E::Protocol(text) if text.contains("SSLRequest") => {
                Self::Unavailable("the server is not Postgres".into())
            }
            E::Tls(_) | E::Protocol(_) | E::PoolClosed | E::WorkerCrashed => {
                Self::Unavailable(error.to_string())
            }
            other => Self::Refused(other.to_string()),
        }
    }
}

/// An error of the file beside an SQLite database.
#[cfg(feature = "sqlite-base")]
impl From<std::io::Error> for DatabaseError {
    fn from(error: std::io::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// Returns whether Postgres refused a write because the server or the session is read-only.
#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
fn is_read_only_server(error: &dyn sqlx::error::DatabaseError) -> bool {
    match error.code().as_deref() {
        Some("25006") => true,
        Some("55000") => error.message() == "recovery is in progress",
        _ => false,
    }
}

#[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
impl From<sqlx::migrate::MigrateError> for DatabaseError {
    fn from(error: sqlx::migrate::MigrateError) -> Self {
        match error {
            sqlx::migrate::MigrateError::Execute(error)
            | sqlx::migrate::MigrateError::ExecuteMigration(error, _) => error.into(),
            sqlx::migrate::MigrateError::VersionMissing(_) => Self::Refused(
                "its tables were made by a newer version of fencegate: update this program".into(),
            ),
            other => Self::Refused(other.to_string()),
        }
    }
}
