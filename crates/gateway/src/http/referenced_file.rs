//! Files that the configuration names: certificates, keys and clients.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use fencegate::internal::text;

/// A file cannot be read, or its contents are invalid.
#[derive(Debug, thiserror::Error)]
#[error("{}: {detail}", path.display())]
pub struct ReferencedFileError {
    path: PathBuf,
    detail: String,
}

impl ReferencedFileError {
    pub(super) fn new(path: &Path, detail: impl fmt::Display) -> Self {
        Self {
            path: path.to_owned(),
            detail: detail.to_string(),
        }
    }
}

/// Reads a file with text, such as a certificate in PEM.
pub(super) fn read_text(path: &Path) -> Result<String, ReferencedFileError> {
    text::read_file(path).map_err(|error| unreadable(path, &error))
}

/// Reads a file that may contain any bytes.
pub(super) fn read_bytes(path: &Path) -> Result<Vec<u8>, ReferencedFileError> {
    text::read_bytes(path).map_err(|error| unreadable(path, &error))
}

fn unreadable(path: &Path, error: &io::Error) -> ReferencedFileError {
    ReferencedFileError::new(path, format!("it cannot be read: {error}"))
}
