//! Recognizes an SQLite file that was replaced by an older copy of itself: `cp backup.db fencegate.db`.
//!
//! Its tables then say that tokens are current which were released since the backup. The file has the same inode as before, so a second file
//! beside it, `fencegate.db-changes`, remembers how often a token has changed. The database has that number as its `user_version`, which the copy
//! sets back. A reboot ends all leases, so the second file need not survive a crash.
//!
//! The operator has to delete the log, `fencegate.db-wal`. SQLite would take the newer `user_version` from it, and
//! the older tokens from the copy.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::Path,
};

use uuid::Uuid;

/// The file beside the database.
#[derive(Debug)]
pub(super) struct Changes {
    file: File,
}

/// Its content.
#[derive(Debug, Clone, Copy)]
pub(super) struct Remembered {
    /// The number of changes. It wraps around.
    pub(super) count: i32,
    /// Identifies the present copy; zero until an older one was recognized.
    pub(super) copy: Uuid,
}

impl Changes {
    /// Opens the file beside this database, or makes it with the same owner and permissions.
    pub(super) fn open(database: &Path) -> io::Result<Self> {
        // All names of the database lead to the same file.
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

    /// Returns `None` if nothing was ever written.
    pub(super) fn read(&self) -> io::Result<Option<Remembered>> {
        let mut bytes = [0; 20];
        match self.file.read_exact_at(&mut bytes, 0) {
            Ok(()) => Ok(Some(Remembered {
                count: i32::from_le_bytes(bytes[..4].try_into().expect("four bytes")),
                copy: Uuid::from_slice(&bytes[4..]).expect("sixteen bytes"),
            })),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn write(&self, remembered: Remembered) -> io::Result<()> {
        self.file.write_all_at(remembered.copy.as_bytes(), 4)?;
        self.write_count(remembered.count)
    }

    pub(super) fn write_count(&self, count: i32) -> io::Result<()> {
        self.file.write_all_at(&count.to_le_bytes(), 0)
    }
}
