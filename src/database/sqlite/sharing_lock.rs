//! Detects another process that has an SQLite file open without sharing its leases.
//!
//! Through a hard link, SQLite uses another write-ahead log. With another boot id, each process takes the
//! other's leases for those of an earlier boot. Either way, one lock would have two holders.
//!
//! So each process takes a shared lock on one byte of the file, which its boot id, the folder and the file's
//! name determine. Then it checks that no other such byte is locked. These are Linux's open file description
//! locks, because SQLite releases all ordinary locks of the process together with its own.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, OpenOptionsExt},
    },
    path::Path,
};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc,
};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::{DatabaseError, opening::unavailable};

/// The bytes that processes choose from. SQLite's own locks are below them.
const BYTES: Range<i32> = 0x5000_0000..0x7000_0000;

/// The descriptors of dropped locks. Closing one would release the locks that any SQLite connection of this
/// process has on the file. So they are reused, and closed only after their file has been deleted.
static SPARE_FILES: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// While it exists, only processes that share this one's leases can open the file.
#[derive(Debug)]
pub struct SharingLock {
    /// `None` only during the drop.
    file: Option<File>,
}

impl SharingLock {
    /// Locks the file. Returns `None` if it does not exist or cannot be read, which SQLite will handle, or if
    /// the system lacks this kind of lock.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Url`] if another process uses the file through another name, or has another
    /// boot id.
    pub fn acquire(path: &Path) -> Result<Option<Self>, DatabaseError> {
        let (Ok(byte), Ok(file)) = (own_byte(path), open(path)) else {
            return Ok(None);
        };
        let is_alone = lock_alone(&file, byte);
        let lock = Self { file: Some(file) };
        match is_alone {
            Ok(true) => Ok(Some(lock)),
            Ok(false) => Err(DatabaseError::Url(format!(
                "{} is in use under another name, such as a hard link, or by a container or machine with \
                 another boot id, so a lock could have two holders: use one name and one container, or use \
                 Postgres",
                path.display()
            ))),
            Err(Errno::EINVAL) => Ok(None),
            Err(error) => Err(unavailable(path, format!("it cannot be locked: {error}"))),
        }
    }
}

impl Drop for SharingLock {
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            let _ = fcntl(&file, FcntlArg::F_OFD_SETLK(&request(libc::F_UNLCK, BYTES)));
            SPARE_FILES.lock().push(file);
        }
    }
}

/// Returns the byte that this process locks. It identifies the folder by its inode, because two containers
/// may mount it at different paths.
fn own_byte(path: &Path) -> io::Result<i32> {
    let path = path.canonicalize()?;
    let (folder, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or(io::ErrorKind::IsADirectory)?;
    let folder = folder.metadata()?;
    let hash = Sha256::new()
        .chain_update(crate::runtime::clock::boot().0)
        .chain_update(folder.dev().to_be_bytes())
        .chain_update(folder.ino().to_be_bytes())
        .chain_update(name.as_bytes())
        .finalize();
    let number = i32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
    Ok(BYTES.start + number.rem_euclid(BYTES.end - BYTES.start))
}

/// Returns a spare descriptor of the file, or else a new one.
fn open(path: &Path) -> io::Result<File> {
    let wanted = path.metadata()?;
    let mut spares = SPARE_FILES.lock();
    spares.retain(|spare| !spare.metadata().is_ok_and(|found| found.nlink() == 0));
    let is_wanted = |spare: &File| {
        let found = spare.metadata();
        found.is_ok_and(|found| (found.dev(), found.ino()) == (wanted.dev(), wanted.ino()))
    };
    match spares.iter().position(is_wanted) {
        Some(index) => Ok(spares.swap_remove(index)),
        // Without the flag, opening a named pipe would wait for a writer.
        None => File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path),
    }
}

/// Locks a byte, and returns whether all others are free. It locks first, so that of two processes that start
/// together, at least one sees the other.
fn lock_alone(file: &File, byte: i32) -> nix::Result<bool> {
    fcntl(
        file,
        FcntlArg::F_OFD_SETLK(&request(libc::F_RDLCK, byte..byte + 1)),
    )?;
    // The system would take an empty range for the rest of the file.
    for others in [BYTES.start - 1..byte, byte + 1..BYTES.end + 1] {
        let mut conflict = request(libc::F_WRLCK, others);
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut conflict))?;
        if libc::c_int::from(conflict.l_type) != libc::F_UNLCK {
            return Ok(false);
        }
    }
    Ok(true)
}

fn request(kind: libc::c_int, bytes: Range<i32>) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: bytes.start.into(),
        l_len: (bytes.end - bytes.start).into(),
        l_pid: 0,
    }
}
