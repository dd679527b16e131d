//! Reloads the clients file when it changes.
//!
//! The first half of a clients file can be valid, and would lock out the clients in the second half. So a new
//! text counts only after it has stopped changing.

use std::{path::PathBuf, sync::Arc};

use parking_lot::Mutex;

use super::{Authentication, ClientsFile, LoadedCredentials};
use crate::http::{ReferencedFileError, file_reload::Reloadable, referenced_file};

/// How many polls in a row must read the same text.
const MIN_EQUAL_READS: u64 = 3;

/// Separate from the reload of the JWT keys, so that a mistake in one file does not hold back the other.
#[derive(Clone)]
pub(in crate::http) struct ClientsReload {
    authentication: Authentication,
    path: PathBuf,
    last_read: Arc<Mutex<RepeatedRead>>,
}

#[derive(Default)]
struct RepeatedRead {
    text: String,
    count: u64,
}

impl ClientsReload {
    /// Returns `None` if there is no clients file.
    pub(in crate::http) fn new(authentication: Authentication) -> Option<Self> {
        Some(Self {
            path: authentication.0.credentials.clients.clone()?,
            authentication,
            last_read: Arc::default(),
        })
    }

    /// Returns the text of the file, unless that has just changed.
    fn read_if_stable(&self) -> Result<Option<String>, ReferencedFileError> {
        let text = referenced_file::read_text(&self.path)?;
        let mut last_read = self.last_read.lock();
        if text != last_read.text {
            *last_read = RepeatedRead { text, count: 0 };
        }
        last_read.count += 1;
        Ok((last_read.count >= MIN_EQUAL_READS).then(|| last_read.text.clone()))
    }
}

impl Reloadable for ClientsReload {
    const NAME: &str = "clients";

    type Error = ReferencedFileError;

    fn paths(&self) -> Vec<&PathBuf> {
        vec![&self.path]
    }

    fn reload_if_changed(&self) -> Result<bool, ReferencedFileError> {
        let before = self.authentication.0.loaded.read().clone();
        let Some(text) = self.read_if_stable()?.filter(|text| *text != before.clients.text) else {
            return Ok(false);
        };
        // That is what a failed `command >clients.toml` or `echo "$(command)" >clients.toml` leaves behind.
        if fencegate::internal::text::trim(&text).is_empty() {
            let detail = "it is empty: to remove all clients, leave a comment in it, or send SIGHUP";
            return Err(ReferencedFileError::new(&self.path, detail));
        }
        let clients =
            ClientsFile::parse(&text).map_err(|detail| ReferencedFileError::new(&self.path, detail))?;
        let loaded = LoadedCredentials::new(Arc::new(clients), before.jwt.clone());
        Ok(self.authentication.compare_and_swap(&before, loaded))
    }
}
