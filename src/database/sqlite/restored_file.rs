//! Recognizes an SQLite file that was replaced by an older copy of itself: `cp backup.db fencegate.db`.
//!
//! In the restored tables, tokens that were released after the backup are current again. The inode does not
//! reveal the restore, because it stays the same. So the database counts its commits in a table, which a
//! restore sets back. After each commit, the count is appended to a side file, `fencegate.db-changes`. If the
//! highest count there is ahead of the database, the copy gets a new identity, which ends all its leases. A
//! reboot ends all leases, too, so the side file need not survive a crash.
//!
//! Appending needs no lock, so a process that is paused after its commit delays no other, and cannot replace
//! a later count with its own. All other changes to the side file need the database's write lock.
//!
//! The side file must never be ahead for another reason. Running processes keep the identity that they have
//! read, so they and later ones would ignore each other's leases.
//!
//! The operator must delete the write-ahead log, `fencegate.db-wal`. Otherwise SQLite would take the newer
//! count from the log, and the older tokens from the copy.
//!
//! | bytes of the side file | content |
//! | --- | --- |
//! | 0 to 3 | the only count of the short format. It matters only if no other count follows |
//! | 4 to 19 | the identity of the copy |
//! | from 20 | counts of four bytes each, in any order |

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::Path,
};

use sqlx::{SqliteConnection, SqlitePool};
use uuid::Uuid;

use super::DatabaseError;

/// The side file is cut back to one count after this many commits, so it fits into one block of the disk.
const COMPACTION_INTERVAL: i32 = 1000;

/// The number of commits in a database. It wraps around.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommitCount(i32);

impl CommitCount {
    async fn read(connection: &mut SqliteConnection) -> Result<Self, DatabaseError> {
        let query = sqlx::query_scalar::<_, i64>("select commits from fencegate_commit_count");
        Ok(Self(query.fetch_one(connection).await? as i32))
    }

    /// Counts the open write transaction, and returns the new count. A rollback takes that back.
    async fn increment(transaction: &mut SqliteConnection) -> Result<Self, DatabaseError> {
        let query = sqlx::query_scalar::<_, i64>(
            "update fencegate_commit_count set commits = commits + 1 returning commits",
        );
        Ok(Self(query.fetch_one(transaction).await? as i32))
    }

    fn is_ahead_of(self, other: Self) -> bool {
        self.0.wrapping_sub(other.0) > 0
    }
}

/// The `-changes` file beside the database.
#[derive(Debug)]
pub(super) struct SideFile {
    file: File,
    /// The same file. In append mode, Linux ignores the position of a write.
    appender: File,
}

/// The content of the side file.
#[derive(Debug, Clone, Copy)]
struct Remembered {
    /// The highest count.
    count: CommitCount,
    /// Whether the file ends after the identity, which is the short format.
    has_old_format: bool,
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
            .open(&path)?;
        if file.metadata()?.uid() != owner.uid() {
            // Only root may do this, and only root has to.
            let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
        }
        let appender = OpenOptions::new().append(true).open(&path)?;
        Ok(Self { file, appender })
    }

    /// Returns the identity of the current copy of the database. A restored copy gets a new one.
    pub(super) async fn identify_copy(&self, pool: &SqlitePool) -> Result<Uuid, DatabaseError> {
        if let Some(before) = self.read()?.filter(|before| !before.has_old_format) {
            let count = CommitCount::read(&mut *pool.acquire().await?).await?;
            if !before.count.is_ahead_of(count) {
                // Read again, because another process may have detected a restore, and committed since.
                return Ok(self.read()?.unwrap_or(before).copy);
            }
        }
        // With the write lock, only one process gives the copy its identity.
        let mut transaction = pool.begin_with("begin immediate").await?;
        let count = CommitCount::read(&mut transaction).await?;
        let copy = match self.read()? {
            Some(remembered) if remembered.count.is_ahead_of(count) => Uuid::new_v4(),
            Some(remembered) => remembered.copy,
            None => Uuid::nil(),
        };
        self.rewrite(copy, count)?;
        Ok(copy)
    }

    /// Counts a transaction that has just taken the write lock. Returns the count to append after its commit.
    pub(super) async fn begin_commit(
        &self,
        transaction: &mut SqliteConnection,
    ) -> Result<CommitCount, DatabaseError> {
        let count = CommitCount::increment(transaction).await?;
        if count.0 % COMPACTION_INTERVAL == 0
            && let Err(error) = self.compact(CommitCount(count.0.wrapping_sub(1)))
        {
            tracing::warn!(%error, "the -changes file beside the SQLite file was not compacted");
        }
        Ok(count)
    }

    /// Stores the count of a commit.
    pub(super) fn append(&self, count: CommitCount) -> io::Result<()> {
        (&self.appender).write_all(&count.0.to_le_bytes())
    }

    /// Replaces all counts with that of the latest commit. The caller holds the write lock, so no other
    /// process can append a higher one meanwhile.
    fn compact(&self, latest: CommitCount) -> io::Result<()> {
        let remembered = self.read()?.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.rewrite(remembered.copy, latest)
    }

    /// Returns `None` if no copy has been identified yet.
    fn read(&self) -> io::Result<Option<Remembered>> {
        let mut bytes = vec![0; self.file.metadata()?.len() as usize];
        let length = self.file.read_at(&mut bytes, 0)?;
        let Some((old_count, rest)) = bytes[..length].split_first_chunk() else {
            return Ok(None);
        };
        let Some((copy, counts)) = rest.split_first_chunk() else {
            return Ok(None);
        };
        let decode = |bytes: &[u8; 4]| CommitCount(i32::from_le_bytes(*bytes));
        let counts = counts.as_chunks().0.iter().map(decode);
        let highest = counts.reduce(|a, b| if a.is_ahead_of(b) { a } else { b });
        Ok(Some(Remembered {
            count: highest.unwrap_or(decode(old_count)),
            has_old_format: highest.is_none(),
            copy: Uuid::from_bytes(*copy),
        }))
    }

    /// Leaves only this identity and this count in the file. The caller must hold the write lock.
    fn rewrite(&self, copy: Uuid, count: CommitCount) -> io::Result<()> {
        // An old release can only open a backup from before the upgrade, and must see that it is one.
        let old_count = count.0.wrapping_add(1).to_le_bytes();
        let bytes = [&old_count[..], copy.as_bytes(), &count.0.to_le_bytes()].concat();
        // The identity comes first. If the process is killed in between, the next one detects the restore.
        self.file.write_all_at(&bytes, 0)?;
        self.file.set_len(bytes.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};

    use super::*;
    use crate::database::sqlite::migrations;

    /// Opens the database in this folder as another process would, with a single connection.
    async fn open(folder: &Path) -> (SqlitePool, SideFile) {
        let path = folder.join("store.db");
        let options = SqliteConnectOptions::new()
            .filename(&path)
            .create_if_missing(true);
        let pool = SqlitePoolOptions::new().max_connections(1).connect_with(options);
        let pool = pool.await.unwrap();
        migrations::apply(&pool).await.unwrap();
        (pool, SideFile::open(&path).unwrap())
    }

    #[tokio::test]
    async fn slow_process_does_not_lower_the_count() {
        let folder = tempfile::tempdir().unwrap();
        let ((pool, slow), (_, fast)) = (open(folder.path()).await, open(folder.path()).await);
        slow.identify_copy(&pool).await.unwrap();

        fast.append(CommitCount(2)).unwrap();
        slow.append(CommitCount(1)).unwrap();
        assert_eq!(slow.read().unwrap().unwrap().count.0, 2);
    }

    #[tokio::test]
    async fn compaction_keeps_the_identity_and_the_count_of_the_last_commit() {
        let folder = tempfile::tempdir().unwrap();
        let (pool, side_file) = open(folder.path()).await;
        side_file.identify_copy(&pool).await.unwrap();
        // A restore has lost this commit.
        side_file.append(CommitCount(1)).unwrap();
        let copy = side_file.identify_copy(&pool).await.unwrap();
        let length = side_file.file.metadata().unwrap().len();

        let mut transaction = pool.begin().await.unwrap();
        for _ in 1..COMPACTION_INTERVAL {
            let count = side_file.begin_commit(&mut transaction).await.unwrap();
            side_file.append(count).unwrap();
        }
        transaction.commit().await.unwrap();
        // The transaction that compacts is rolled back.
        let mut transaction = pool.begin().await.unwrap();
        side_file.begin_commit(&mut transaction).await.unwrap();
        transaction.rollback().await.unwrap();

        assert_eq!(side_file.file.metadata().unwrap().len(), length);
        assert_eq!(
            side_file.read().unwrap().unwrap().count.0,
            COMPACTION_INTERVAL - 1
        );
        assert_eq!(side_file.identify_copy(&pool).await.unwrap(), copy);
    }

    #[tokio::test]
    async fn slow_process_gets_the_identity_that_another_has_given_the_copy() {
        let folder = tempfile::tempdir().unwrap();
        let ((slow_pool, slow), (pool, fast)) = (open(folder.path()).await, open(folder.path()).await);
        let original = fast.identify_copy(&pool).await.unwrap();
        // A restore has lost this commit.
        fast.append(CommitCount(1)).unwrap();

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
