//! Stands in for `sharing_lock.rs` on systems other than Linux.

use std::path::Path;

use super::DatabaseError;

/// This system lacks the kind of lock that detects a process which uses the file under another name.
#[derive(Debug)]
pub struct SharingLock;

impl SharingLock {
    /// Returns `None`.
    ///
    /// # Errors
    /// Never fails.
    pub fn acquire(_path: &Path) -> Result<Option<Self>, DatabaseError> {
        Ok(None)
    }
}
