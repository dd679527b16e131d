//! Connections to the databases, shared by the stores and by the lock services that live in the same ones.

mod id;
#[cfg(feature = "postgres-base")]
pub mod postgres;
mod queue_deadline;
#[cfg(feature = "sqlite-base")]
pub mod sqlite;
mod sqlstate;

pub use id::DatabaseId;
#[cfg(feature = "postgres-base")]
pub use postgres::schema;
pub use queue_deadline::QueueDeadline;
pub use sqlstate::SqlClass;
pub use sqlstate::SqlState;

/// Why a request to the database has failed. [`Self::is_retryable`] tells whether a retry can help.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The URL is invalid, or leads to a server or a connection pooler that fencegate cannot use.
    #[error("the database URL cannot be used: {0}")]
    Url(String),
    /// There is no connection, it broke before the commit was sent, or the server is read-only or lacks a
    /// resource such as disk space. Nothing was changed.
    #[error("the database is unavailable: {0}")]
    Unavailable(String),
    /// The transaction may or may not have committed. For example, the connection broke during the commit, or
    /// no synchronous standby confirmed it.
    #[error("the database's response was lost, so the transaction may or may not have committed: {0}")]
    OutcomeUnknown(String),
    /// The schema is missing, or older than this program.
    #[error("fencegate's tables are missing or too old: run `fencegate migrate --store URL` ({0})")]
    NotMigrated(String),
    /// The database role lacks a privilege. Nothing was changed.
    #[error("the database role lacks a privilege: {0}")]
    NotPermitted(String),
    /// The request conflicted with another transaction, or with a lock that has no token yet. Nothing was
    /// changed, and a retry may succeed.
    #[error("the request met a conflict, and nothing was changed: try again ({0})")]
    Conflict(String),
    /// The fence is held by a lock of another lock service. Nothing was changed.
    #[error("{0}")]
    LockedElsewhere(String),
    /// Too many calls wait for the database, or this one has queued for too long. Nothing was changed.
    #[error(
        "too many writes are waiting for the database, which may be overloaded, and nothing was changed: try again later"
    )]
    Overloaded,
    /// Postgres rolled the transaction back at its `transaction_timeout`. Nothing was changed.
    #[error(
        "the transaction was cancelled by transaction_timeout, and nothing was changed: make it faster, or \
         raise that setting of Postgres"
    )]
    TransactionTimeout,
    /// The tables contain data that fencegate did not write, or a statement returned an impossible result.
    #[error("fencegate's tables contain {0} that fencegate did not write")]
    Corrupt(String),
    /// Any other error of the database. Nothing was changed.
    #[error("the database refused: {0}")]
    Refused(String),
    /// The database's encoding, such as LATIN1, lacks a character of a name, a key or a label. Nothing was
    /// changed.
    #[error("the database's encoding lacks a character of a name, a key or a label: replace it ({0})")]
    Untranslatable(String),
    /// A certificate or a key that the URL names is missing or unusable, and no connection has succeeded yet.
    /// Unlike after [`Self::Url`], the same pool works once the file is in place.
    #[error("the database URL cannot be used: {0}")]
    CertificateFile(String),
    /// The release of a scheduled run has not stated whether the run has succeeded. Nothing was changed.
    #[error("the release of a scheduled run must state its outcome, so the lease is still held")]
    OutcomeRequired,
}

impl DatabaseError {
    /// Returns `true` if nothing was changed and the same call may succeed later. That is the case for
    /// [`Self::Unavailable`], [`Self::Conflict`] and [`Self::Overloaded`].
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Conflict(_) | Self::Overloaded)
    }

    /// Wraps an error after which the transaction may still have committed.
    #[cfg(any(feature = "postgres-base", feature = "sqlite-base"))]
    pub(crate) fn outcome_unknown(error: &sqlx::Error) -> Self {
        Self::OutcomeUnknown(match Self::classify(error) {
            Self::Unavailable(text) => text,
            _ => error.to_string(),
        })
    }
}

/// Classifies the error of a statement that ran before the commit. The result is never
/// [`DatabaseError::OutcomeUnknown`], so do not use this conversion for the error of a commit.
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
            #[cfg(feature = "postgres-base")]
            E::Database(cause) if SqlClass::of(error).is_some() => Self::of_postgres(error, &**cause),
            E::Database(cause) => Self::of_sqlite(&**cause),
            #[cfg(feature = "postgres-base")]
            E::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                Self::Unavailable(postgres::with_remedy(error.to_string()))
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

    #[cfg(feature = "postgres-base")]
    fn of_postgres(error: &sqlx::Error, cause: &dyn sqlx::error::DatabaseError) -> Self {
        use SqlState as S;
        let text = cause.message().to_owned();
        let class = SqlClass::of(error);
        // Only the hint names the setting to raise, such as `max_locks_per_transaction`.
        if class == Some(SqlClass::InsufficientResources) {
            return Self::Unavailable(message_with_hint(cause));
        }
        if postgres::is_from_read_only_server(error) || class.is_some_and(SqlClass::is_outage) {
            return Self::Unavailable(text);
        }
        match SqlState::of(error) {
            Some(S::SerializationFailure | S::DeadlockDetected) => Self::Conflict(text),
            // The hint of a blocked takeover names the missing grant.
            Some(S::LockNotAvailable) => Self::Conflict(message_with_hint(cause)),
            Some(S::IdleInTransactionTimeout) => Self::Unavailable(text),
            Some(S::TransactionTimeout) => Self::TransactionTimeout,
            Some(S::UndefinedPreparedStatement | S::DuplicatePreparedStatement) => {
                Self::Url(postgres::MIXED_UP_STATEMENTS.into())
            }
            Some(S::UndefinedTable | S::UndefinedSchema | S::UndefinedFunction | S::UndefinedColumn) => {
                Self::NotMigrated(text)
            }
            Some(S::InvalidAuthorization) => Self::Refused(postgres::with_remedy(text)),
            Some(S::InsufficientPrivilege) => Self::NotPermitted(text),
            Some(S::UntranslatableCharacter) => Self::Untranslatable(text),
            Some(S::LockedElsewhere) => Self::LockedElsewhere(text),
            Some(S::OutcomeRequired) => Self::OutcomeRequired,
            _ => Self::Refused(text),
        }
    }

    fn of_sqlite(cause: &dyn sqlx::error::DatabaseError) -> Self {
        let text = cause.message().to_owned();
        match cause.code().and_then(|code| code.parse::<u16>().ok()) {
            // Busy and locked, with their extended codes.
            Some(5 | 6 | 261 | 262 | 517 | 518) => Self::Conflict(text),
            // The disk is full.
            Some(13) => Self::Unavailable(text),
            // An I/O error, with its extended codes.
            Some(code) if code & 0xff == 10 => Self::Unavailable(text),
            _ if text.starts_with("no such table") => Self::NotMigrated(text),
            _ => Self::Refused(text),
        }
    }
}

/// Converts an I/O error, such as one of the `-changes` file beside an SQLite database, to
/// [`DatabaseError::Unavailable`].
#[cfg(feature = "sqlite-base")]
impl From<std::io::Error> for DatabaseError {
    fn from(error: std::io::Error) -> Self {
        Self::Unavailable(error.to_string())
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

/// Returns the server's message, followed by its hint if there is one.
#[cfg(feature = "postgres-base")]
fn message_with_hint(error: &dyn sqlx::error::DatabaseError) -> String {
    match error
        .try_downcast_ref()
        .and_then(sqlx::postgres::PgDatabaseError::hint)
    {
        Some(hint) => format!("{}. {hint}", error.message()),
        None => error.message().to_owned(),
    }
}
