//! An SQLite file. Only one transaction writes at a time, even if several processes of one machine use the
//! file.

mod migrations;
mod restored_file;
mod warnings;

use std::{
    fs::File,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use sqlx::{
    Sqlite, SqliteConnection, SqlitePool, Transaction,
    migrate::Migrator,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous},
};
use tokio::sync::{Mutex, OwnedMutexGuard};
use uuid::Uuid;

use self::{
    migrations::include_migrations,
    restored_file::{CommitCount, SideFile},
};
use super::DatabaseError;

/// How long a transaction waits while another process writes.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long opening a file waits for other processes. SQLite has no queue, so when many of them set up a new
/// file at once, one can miss its turn for longer than [`BUSY_TIMEOUT`].
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause between attempts to open a file that another process creates.
const CREATION_PAUSE: Duration = Duration::from_millis(10);

/// How long a transaction waits for earlier ones of this process.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reservations: no client can acquire such a fence before `until`, in milliseconds since 1970, even if the
/// fence is free.
///
/// This is neither a migration nor a column of `current_token`, because programs of the first release may
/// still use the file. They reject a file with an unknown migration, and sqlx panics if a table gets a new
/// column while a program runs.
const CREATE_RESERVATIONS: &str = "create table if not exists reservation (fence text primary key, until integer not null) strict, without rowid";

/// Leases that have ended. Not a migration, for the same reason. Times are milliseconds since 1970.
///
/// `holder` is set if a lease of another lock service was replaced before it expired, because its release may
/// still arrive. A scheduled run never has it.
const CREATE_HISTORY: &str = "
    create table if not exists history (
        id integer primary key, fence text not null, number integer not null, service text not null,
        label text not null, granted_at integer not null, ended_at integer not null, outcome text not null,
        exit_code integer, job integer not null, taken_over_at integer, holder blob
    ) strict;
    create index if not exists history_fence on history (fence, outcome, number);
    create index if not exists history_job on history (job, id);
    create index if not exists history_trouble on history (ended_at) where outcome <> 'released';
    create index if not exists current_token_held on current_token (name) where holder is not null";

/// The scheduled times of jobs, in microseconds since 1970. Not a migration, for the same reason. `number` is
/// that of the lease that began last, and `done_for` the latest success.
///
/// `scheduled_run` has a record for each time that is done or was reopened. It is unknown whether the times
/// before a record with `is_first` have succeeded. `history_time` has the scheduled times of entries in
/// `history`. `success_time` says when each success was stored, in milliseconds. `latest_run` is as in
/// Postgres.
const CREATE_SCHEDULE: &str = "
    create table if not exists schedule (
        fence text primary key, number integer not null, begun_for integer not null, done_for integer
    ) strict, without rowid;
    create table if not exists scheduled_run (
        fence text not null, scheduled_for integer not null, is_done integer not null,
        is_first integer not null, holder blob, primary key (fence, scheduled_for)
    ) strict, without rowid;
    create index if not exists scheduled_run_holder on scheduled_run (holder);
    create index if not exists scheduled_run_first on scheduled_run (fence, scheduled_for) where is_first;
    create table if not exists success_time (
        fence text not null, scheduled_for integer not null, stored_at integer not null,
        primary key (fence, scheduled_for),
        foreign key (fence, scheduled_for) references scheduled_run on delete cascade
    ) strict, without rowid;
    create table if not exists latest_run (
        fence text primary key, holder blob not null, exactly_once integer not null, reason text,
        run_count integer not null default 1
    ) strict, without rowid;
    create table if not exists history_time (
        id integer primary key references history on delete cascade, scheduled_for integer not null
    ) strict";

/// Further columns of `history` and `rejection`. Not a migration, for the same reason.
const CREATE_INCIDENT_DETAILS: &str = "
    create table if not exists history_force (
        id integer primary key references history on delete cascade, forced_by text not null, force_reason text
    ) strict;
    create table if not exists rejection_key (
        id integer primary key references rejection on delete cascade, key text not null
    ) strict";

/// An open SQLite database with fencegate's tables. Clones share its connections.
///
/// Only one transaction writes at a time, so all fenced transactions are serializable. Several processes can
/// use the same file if they run on the same machine.
#[derive(Debug, Clone)]
pub struct SqliteFile {
    pool: SqlitePool,
    /// Queue of the writers of this process. SQLite itself would have them poll, in no order.
    writer: Arc<Mutex<()>>,
    /// The server run. It consists of the machine's boot, the file's device and inode, and the identity of
    /// this copy.
    run: Arc<str>,
    side_file: Arc<SideFile>,
}

/// A transaction that holds the file's write lock from its start. It derefs to sqlx's connection, so you can
/// execute queries on `&mut *transaction`. Dropping it rolls it back.
#[must_use = "dropping a transaction rolls it back"]
pub struct SqliteTransaction {
    transaction: Transaction<'static, Sqlite>,
    _writer: OwnedMutexGuard<()>,
    side_file: Arc<SideFile>,
    /// The database's count of commits, including this one.
    count: CommitCount,
    /// The hashes of the tokens whose scheduled runs this transaction has completed.
    pub(crate) completed_runs: Vec<[u8; 32]>,
    /// Why this transaction must not commit. Unlike Postgres, SQLite would commit after an error.
    pub(crate) abort_cause: Option<String>,
}

/// The migrations of fencegate's tables, in order.
pub fn migrations() -> Migrator {
    let mut migrator =
        include_migrations!("sqlite": "20261217000000_create_tables" "20261218000000_create_number_floor");
    migrator.dangerous_set_table_name("migration");
    migrator
}

impl SqliteFile {
    /// Opens the database file, and creates it if it does not exist. Then creates or upgrades fencegate's
    /// tables. Also creates a small file beside it, whose name ends in `-changes`, to detect a restore from a
    /// backup. For that, fencegate counts its commits in the file's `user_version`, so you must not use that
    /// value yourself.
    ///
    /// # Errors
    /// - [`DatabaseError::Unavailable`] if the file cannot be opened or written, for example because its
    ///   folder is missing, or the disk is full.
    /// - [`DatabaseError::Conflict`] if other processes keep the file locked for 30 seconds while the tables
    ///   are set up.
    /// - [`DatabaseError::Refused`] if a newer version of fencegate has created the tables, or SQLite reports
    ///   another error.
    ///
    /// # Cancel safety
    /// If you drop the future, the file may exist with only some of the tables. The next call creates the
    /// rest.
    pub async fn open(path: &Path) -> Result<Self, DatabaseError> {
        let options = SqliteConnectOptions::new()
            .filename(path)
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal)
            // An acknowledged write survives a power cut.
            .synchronous(SqliteSynchronous::Full)
            .foreign_keys(true)
            .busy_timeout(BUSY_TIMEOUT);
        let unavailable = |error: &dyn std::fmt::Display| {
            DatabaseError::Unavailable(format!("{}: {error}", path.display()))
        };
        let pool_options = SqlitePoolOptions::new()
            .max_connections(8)
            .acquire_timeout(BUSY_TIMEOUT)
            .test_before_acquire(false);
        let give_up = Instant::now() + OPEN_TIMEOUT;
        let connected = loop {
            match pool_options.clone().connect_with(options.clone()).await {
                // Another process creates the file at this moment. SQLite does not wait for that by itself.
                Err(sqlx::Error::Database(error))
                    if error.code().as_deref() == Some("5") && Instant::now() < give_up =>
                {
                    tokio::time::sleep(CREATION_PAUSE).await;
                }
                // Another process has the file to itself, as the last one does while it closes the file.
                Err(sqlx::Error::PoolTimedOut) if Instant::now() < give_up => {}
                connected => break connected,
            }
        };
        let pool = connected.map_err(
            |error| match File::options().append(true).create(true).open(path) {
                // SQLite itself says only that it cannot open the file.
                Err(cause) => unavailable(&format!("{cause}: check that its folder exists and is writable")),
                Ok(_) => unavailable(&error),
            },
        )?;
        let metadata = std::fs::metadata(path).map_err(|error| unavailable(&error))?;
        warnings::warn_if_mounted_alone(path);
        let mut file = Self {
            pool,
            writer: Arc::default(),
            run: format!("{} {}:{}", crate::clock::boot().0, metadata.dev(), metadata.ino()).into(),
            side_file: Arc::new(SideFile::open(path).map_err(|error| unavailable(&error))?),
        };
        let copy = loop {
            match file.set_up(path).await {
                Err(DatabaseError::Conflict(_)) if Instant::now() < give_up => {
                    tokio::time::sleep(CREATION_PAUSE).await;
                }
                copy => break copy?,
            }
        };
        if !copy.is_nil() {
            file.run = format!("{} {copy}", file.run).into();
        }
        Ok(file)
    }

    /// Creates the tables that are missing, and returns the identity of this copy. It is safe to repeat.
    async fn set_up(&self, path: &Path) -> Result<Uuid, DatabaseError> {
        if self.is_migrated().await {
            // Compares the checksums only. With `run`, this future would not be `Send`.
            migrations()
                .run_direct(None, &mut *self.pool.acquire().await?, false)
                .await?;
        } else {
            // The migrator has no lock for SQLite, and two processes may open an empty file at once.
            // This commit is not counted, because that could hide the restore of an old backup.
            let mut transaction = self.pool.begin_with("begin immediate").await?;
            warnings::warn_if_user_version_is_taken(&mut transaction, path).await?;
            migrations().run_direct(None, &mut *transaction, false).await?;
            transaction.commit().await?;
        }
        sqlx::query(CREATE_RESERVATIONS).execute(&self.pool).await?;
        sqlx::raw_sql(CREATE_HISTORY).execute(&self.pool).await?;
        sqlx::raw_sql(CREATE_SCHEDULE).execute(&self.pool).await?;
        sqlx::raw_sql(CREATE_INCIDENT_DETAILS).execute(&self.pool).await?;
        self.side_file.identify_copy(&self.pool).await
    }

    /// Returns `false` also if the table of migrations cannot be read.
    async fn is_migrated(&self) -> bool {
        let applied = sqlx::query_scalar::<_, i64>("select version from migration")
            .fetch_all(&self.pool)
            .await
            .unwrap_or_default();
        migrations()
            .iter()
            .all(|migration| applied.contains(&migration.version))
    }

    /// Returns the server run, which identifies this boot of the machine and this file. A file that was
    /// restored from a copy has a different one.
    pub(crate) fn server_run(&self) -> &str {
        &self.run
    }

    /// Returns the pool of connections, for reading. To write, use [`Self::begin`], which queues the writers
    /// of this process.
    pub fn pool(&self) -> &SqlitePool {
        &self.pool
    }

    /// Begins a write transaction that checks no token. It takes the file's write lock at once, so the rows
    /// that it reads do not change before it commits.
    ///
    /// # Errors
    /// - [`DatabaseError::Conflict`] if another process holds the write lock for five seconds.
    /// - [`DatabaseError::Overloaded`] if other transactions of this process hold it for ten seconds. An
    ///   acquisition waits until its own deadline, if that is later.
    /// - [`DatabaseError::Unavailable`] if no connection becomes free, or after an I/O error.
    ///
    /// # Cancel safety
    /// If you drop the future, nothing is written, and the next writer in the queue gets its turn.
    pub async fn begin(&self) -> Result<SqliteTransaction, DatabaseError> {
        let timeout = super::queue_deadline().remaining().max(QUEUE_TIMEOUT);
        let writer = tokio::time::timeout(timeout, self.writer.clone().lock_owned()).await;
        let writer = writer.map_err(|_| DatabaseError::Overloaded)?;
        let mut transaction = self.pool.begin_with("begin immediate").await?;
        // Count now, while the write lock is certain. After some errors, SQLite rolls back by itself.
        let count = CommitCount::increment(&mut transaction).await?;
        Ok(SqliteTransaction {
            transaction,
            _writer: writer,
            side_file: self.side_file.clone(),
            count,
            completed_runs: Vec::new(),
            abort_cause: None,
        })
    }
}

impl SqliteTransaction {
    /// Commits the transaction, and releases the file's write lock.
    ///
    /// # Errors
    /// - [`DatabaseError::Unavailable`] if the disk is full, or after an I/O error.
    /// - [`DatabaseError::Refused`] if SQLite rejects the commit, for example because of a deferred foreign
    ///   key, or if the transaction has tried to complete a run that was already completed.
    /// - [`DatabaseError::OutcomeUnknown`] if sqlx fails without a response from SQLite. Only in this case
    ///   may the transaction have committed.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction may or may not be committed.
    pub async fn commit(self) -> Result<(), DatabaseError> {
        if let Some(cause) = self.abort_cause {
            return Err(DatabaseError::Refused(cause));
        }
        self.transaction.commit().await.map_err(|error| match error {
            // SQLite has rolled back.
            sqlx::Error::Database(_) => error.into(),
            _ => DatabaseError::outcome_unknown(&error),
        })?;
        // Only after the commit. Otherwise a transaction that is killed or fails would look like a restore.
        if let Err(error) = self.side_file.raise_count(self.count).await {
            tracing::warn!(%error, "commit not counted: a restore of the SQLite file may go unnoticed");
        }
        Ok(())
    }
}

impl std::ops::Deref for SqliteTransaction {
    type Target = SqliteConnection;

    fn deref(&self) -> &Self::Target {
        &self.transaction
    }
}

impl std::ops::DerefMut for SqliteTransaction {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.transaction
    }
}
