//! An SQLite file. Only one transaction writes at a time, even if several processes of one machine use the
//! file.

mod closing;
mod migrations;
mod opening;
mod restored_file;
mod sharing;
#[cfg_attr(not(target_os = "linux"), path = "no_sharing_lock.rs")]
mod sharing_lock;

use std::{
    os::unix::fs::MetadataExt,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use sqlx::{Sqlite, SqliteConnection, SqlitePool, Transaction};
use tokio::sync::{Mutex, OwnedMutexGuard};

pub use self::{
    closing::{close_files, keep_files_open},
    migrations::migrations,
    sharing::check_sharing,
};
use self::{
    opening::{OPEN_PAUSE, OPEN_TIMEOUT, open_pool, unavailable},
    restored_file::{CommitCount, SideFile},
    sharing_lock::SharingLock,
};
use super::{DatabaseError, QueueDeadline};

/// How long a transaction waits while another process writes.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a transaction waits for earlier ones of this process.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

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
    _sharing_lock: Option<Arc<SharingLock>>,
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

impl SqliteFile {
    /// Opens the database file, and creates it if it does not exist. Then creates or upgrades fencegate's
    /// tables. Also creates a small file beside it, whose name ends in `-changes`, to detect a restore from a
    /// backup.
    ///
    /// To upgrade the tables of an earlier version, this call needs the file to itself. So make it before you
    /// open other connections to the file.
    ///
    /// # Errors
    /// - [`DatabaseError::Unavailable`] if the file cannot be opened or written, for example because its
    ///   folder is missing, or the disk is full.
    /// - [`DatabaseError::Conflict`] if other processes keep the file locked for 30 seconds while the tables
    ///   are set up.
    /// - [`DatabaseError::Url`] if this process would not share its locks with others: the file is mounted
    ///   without its folder, this process cannot read Linux's boot id, or the file is in use through another
    ///   hard link or with another boot id.
    /// - [`DatabaseError::Refused`] if a newer version of fencegate has created the tables, if they need an
    ///   upgrade while another connection keeps the file open for five seconds, or if SQLite reports another
    ///   error.
    ///
    /// # Cancel safety
    /// If you drop the future, the file may exist without the tables. The next call creates them.
    pub async fn open(path: &Path) -> Result<Self, DatabaseError> {
        let sharing_lock = check_sharing(path)?;
        let give_up = Instant::now() + OPEN_TIMEOUT;
        let pool = open_pool(path, give_up).await?;
        let sharing_lock = match sharing_lock {
            // SQLite has only just created the file.
            None => SharingLock::acquire(path)?,
            lock => lock,
        };
        let sharing_lock = sharing_lock.map(Arc::new);
        closing::register(&pool, sharing_lock.clone());
        let metadata = std::fs::metadata(path).map_err(|error| unavailable(path, error))?;
        let side_file = SideFile::open(path).map_err(|error| unavailable(path, error))?;
        let copy = loop {
            match side_file.identify_copy(&pool).await {
                Err(DatabaseError::Conflict(_)) if Instant::now() < give_up => {
                    tokio::time::sleep(OPEN_PAUSE).await;
                }
                copy => break copy?,
            }
        };
        let mut run = format!(
            "{} {}:{}",
            crate::runtime::clock::boot().0,
            metadata.dev(),
            metadata.ino()
        );
        if !copy.is_nil() {
            run = format!("{run} {copy}");
        }
        Ok(Self {
            pool,
            writer: Arc::default(),
            run: run.into(),
            side_file: Arc::new(side_file),
            _sharing_lock: sharing_lock,
        })
    }

    /// Returns the server run, which identifies this boot of the machine and this file. A file that was
    /// restored from a copy has a different one.
    #[doc(hidden)]
    pub fn server_run(&self) -> &str {
        &self.run
    }

    /// Returns the pool of connections, for reading. To write, use [`Self::begin`], which queues the writers
    /// of this process.
    ///
    /// Close the pool before your application exits. Otherwise the newest commits can stay in the write-ahead
    /// log, and a copy of the database file alone lacks them.
    pub fn pool(&self) -> &SqlitePool {
        &self.pool
    }

    /// Begins a write transaction that checks no token. It takes the file's write lock at once, so the rows
    /// that it reads do not change before it commits.
    ///
    /// # Errors
    /// - [`DatabaseError::Conflict`] if another process holds the write lock for five seconds.
    /// - [`DatabaseError::Overloaded`] if other transactions of this process hold it for ten seconds.
    /// - [`DatabaseError::Unavailable`] if no connection becomes free, or after an I/O error.
    ///
    /// # Cancel safety
    /// If you drop the future, nothing is written, and the next writer in the queue gets its turn.
    pub async fn begin(&self) -> Result<SqliteTransaction, DatabaseError> {
        self.begin_by(QueueDeadline::NONE).await
    }

    /// Like [`Self::begin`], but waits for other transactions until `deadline`, if that is later.
    pub(crate) async fn begin_by(&self, deadline: QueueDeadline) -> Result<SqliteTransaction, DatabaseError> {
        let timeout = deadline.extend(QUEUE_TIMEOUT);
        let writer = tokio::time::timeout(timeout, self.writer.clone().lock_owned()).await;
        let writer = writer.map_err(|_| DatabaseError::Overloaded)?;
        let mut transaction = self.pool.begin_with("begin immediate").await?;
        // Count now, while the write lock is certain. After some errors, SQLite rolls back by itself.
        let count = self.side_file.begin_commit(&mut transaction).await?;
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
        if let Err(error) = self.side_file.append(self.count) {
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
