//! Recognizes an SQLite file that was replaced by an older copy of itself: `cp backup.db fencegate.db`.
//!
//! In the restored tables, tokens that were released after the backup are current again. The inode does not
//! reveal the restore, because it stays the same. So the database counts its commits in its `user_version`,
//! which a restore sets back. After each commit, the count is copied to a side file, `fencegate.db-changes`.
//! If the side file is ahead of the database, the copy gets a new identity, which ends all its leases. A
//! reboot ends all leases, too, so the side file need not survive a crash.
//!
//! The side file must never be ahead for another reason. Running processes keep the identity that they have
//! read, so they and later ones would ignore each other's leases.
//!
//! The operator must delete the write-ahead log, `fencegate.db-wal`. Otherwise SQLite would take the newer
//! `user_version` from the log, and the older tokens from the copy.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::Path,
    time::{Duration, Instant},
};

use sqlx::{AssertSqlSafe, SqliteConnection, SqlitePool};
use uuid::Uuid;

use super::{BUSY_TIMEOUT, DatabaseError};

/// Pause between attempts to lock the side file.
const LOCK_PAUSE: Duration = Duration::from_millis(1);

/// The number of commits in a database. It wraps around.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommitCount(i32);

impl CommitCount {
    async fn read(connection: &mut SqliteConnection) -> Result<Self, DatabaseError> {
        let query = sqlx::query_scalar("pragma user_version");
        Ok(Self(query.fetch_one(connection).await?))
    }

    /// Counts the open write transaction, and returns the new count. A rollback takes that back.
    pub(super) async fn increment(transaction: &mut SqliteConnection) -> Result<Self, DatabaseError> {
        let next = Self::read(transaction).await?.0.wrapping_add(1);
        let statement = AssertSqlSafe(format!("pragma user_version = {next}"));
        sqlx::raw_sql(statement).execute(transaction).await?;
        Ok(Self(next))
    }

    fn is_ahead_of(self, other: Self) -> bool {
        self.0.wrapping_sub(other.0) > 0
    }
}

/// The `-changes` file beside the database.
#[derive(Debug)]
pub(super) struct SideFile {
    file: File,
}

/// The content of the side file.
#[derive(Debug, Clone, Copy)]
struct Remembered {
    count: CommitCount,
    /// Identifies the current copy of the database. It is nil until the first restore is detected.
    copy: Uuid,
}

impl SideFile {
    /// Opens the file beside this database, or makes it with the same owner and permissions.
    pub(super) fn open(database: &Path) -> io::Result<Self> {
        // Resolve symbolic links, so that every path to the database leads to the same `-changes` file.
        let database = database.canonicalize()?;
        let mut path = database.as_os_str().to_owned();
        path.push("-changes");
        let owner = database.metadata()?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(owner.permissions().mode())
            .open(path)?;
        if file.metadata()?.uid() != owner.uid() {
            // Only root may do this, and only root has to.
            let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
        }
        Ok(Self { file })
    }

    /// Returns the identity of the current copy of the database. A restored copy gets a new one.
    pub(super) async fn identify_copy(&self, pool: &SqlitePool) -> Result<Uuid, DatabaseError> {
        if let Some(before) = self.read()? {
            let count = CommitCount::read(&mut *pool.acquire().await?).await?;
            if !before.count.is_ahead_of(count) {
                // Read again, because another process may have detected a restore, and committed since.
                return Ok(self.read()?.unwrap_or(before).copy);
            }
        }
        // With the write lock, only one process gives the copy its identity. It also waits for the commit of
        // a process of 0.1.13 or older, which raises the side file's count first.
        let mut transaction = pool.begin_with("begin immediate").await?;
        let count = CommitCount::read(&mut transaction).await?;
        let copy = match self.read()? {
            Some(remembered) if remembered.count.is_ahead_of(count) => Uuid::new_v4(),
            Some(remembered) => return Ok(remembered.copy),
            None => Uuid::nil(),
        };
        // The identity comes first. If the process is killed in between, the next one detects the restore.
        self.file.write_all_at(copy.as_bytes(), 4)?;
        self.write_count(count)?;
        Ok(copy)
    }

    /// Stores the count of a commit, unless another process has already stored a later one.
    pub(super) async fn raise_count(&self, count: CommitCount) -> io::Result<()> {
        // The database's write lock is gone by now. Without this one, a slow process could lower the count.
        let is_locked = self.lock().await;
        let raised = self.read().and_then(|stored| match stored {
            Some(remembered) if remembered.count.is_ahead_of(count) => Ok(()),
            _ => self.write_count(count),
        });
        if is_locked {
            self.file.unlock()?;
        }
        raised
    }

    /// Returns `false` if a paused process keeps the lock, or the file system has no such locks.
    ///
    /// This polls, because a blocked thread could not stop a job whose lease has expired.
    async fn lock(&self) -> bool {
        let give_up = Instant::now() + BUSY_TIMEOUT;
        loop {
            match self.file.try_lock() {
                Err(TryLockError::WouldBlock) if Instant::now() < give_up => {
                    tokio::time::sleep(LOCK_PAUSE).await;
                }
                locked => return locked.is_ok(),
            }
        }
    }

    /// Returns `None` if no copy has been identified yet.
    fn read(&self) -> io::Result<Option<Remembered>> {
        let mut bytes = [0; 20];
        match self.file.read_exact_at(&mut bytes, 0) {
            Ok(()) => Ok(Some(Remembered {
                count: CommitCount(i32::from_le_bytes(bytes[..4].try_into().expect("four bytes"))),
                copy: Uuid::from_slice(&bytes[4..]).expect("sixteen bytes"),
            })),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn write_count(&self, count: CommitCount) -> io::Result<()> {
        self.file.write_all_at(&count.0.to_le_bytes(), 0)
    }
}

#[cfg(test)]
mod tests {
    use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};

    use super::*;

    /// Opens the database in this folder as another process would, with a single connection.
    async fn open(folder: &Path) -> (SqlitePool, SideFile) {
        let path = folder.join("store.db");
        let options = SqliteConnectOptions::new()
            .filename(&path)
            .create_if_missing(true);
        let pool = SqlitePoolOptions::new().max_connections(1).connect_with(options);
        (pool.await.unwrap(), SideFile::open(&path).unwrap())
    }

    #[tokio::test]
    async fn slow_process_does_not_lower_the_count() {
        let folder = tempfile::tempdir().unwrap();
        let ((pool, slow), (_, fast)) = (open(folder.path()).await, open(folder.path()).await);
        slow.identify_copy(&pool).await.unwrap();

        assert!(fast.lock().await);
        let mut raised = std::pin::pin!(slow.raise_count(CommitCount(1)));
        assert!(futures::poll!(&mut raised).is_pending());
        fast.raise_count(CommitCount(2)).await.unwrap();
        raised.await.unwrap();
        assert_eq!(slow.read().unwrap().unwrap().count.0, 2);
    }

    #[tokio::test]
    async fn slow_process_gets_the_identity_that_another_has_given_the_copy() {
        let folder = tempfile::tempdir().unwrap();
        let ((slow_pool, slow), (pool, fast)) = (open(folder.path()).await, open(folder.path()).await);
        let original = fast.identify_copy(&pool).await.unwrap();
        // A restore has lost this commit.
        fast.raise_count(CommitCount(1)).await.unwrap();

        let only_connection = slow_pool.acquire().await.unwrap();
        let mut identified = std::pin::pin!(slow.identify_copy(&slow_pool));
        assert!(futures::poll!(&mut identified).is_pending());
        let restored = fast.identify_copy(&pool).await.unwrap();
        assert_ne!(restored, original);
        CommitCount::increment(&mut pool.acquire().await.unwrap())
            .await
            .unwrap();
        drop(only_connection);
        assert_eq!(identified.await.unwrap(), restored);
    }
}
