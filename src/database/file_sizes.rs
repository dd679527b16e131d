//! Refuses files past [`text::MAX_FILE_MIB`] before sqlx reads them, which has no limit.

use std::{
    io::ErrorKind,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

use sqlx::{ConnectOptions, postgres::PgConnectOptions};

use super::DatabaseError;
use crate::text;

/// Checks the files in which sqlx looks for a password while it parses a URL.
pub(super) fn check_password_files() -> Result<(), DatabaseError> {
    let named = std::env::var_os("PGPASSFILE").map(PathBuf::from);
    let default = std::env::home_dir().map(|home| home.join(".pgpass"));
    named.iter().chain(&default).try_for_each(|file| check(file))
}

/// Checks the certificates and the key, whether the URL or the environment names them.
pub(super) fn check_certificates(options: &PgConnectOptions) -> Result<(), DatabaseError> {
    for (_, value) in options.to_url_lossy().query_pairs() {
        if let Some(file) = value.strip_prefix("file: ") {
            check(Path::new(file))?;
        }
    }
    Ok(())
}

/// Leaves other errors to sqlx, and pipes too, which can be read only once.
fn check(file: &Path) -> Result<(), DatabaseError> {
    if std::fs::metadata(file).is_ok_and(|metadata| !metadata.file_type().is_fifo())
        && let Err(error) = text::read_bytes(file)
        && error.kind() == ErrorKind::FileTooLarge
    {
        return Err(DatabaseError::Url(format!("{}: {error}", file.display())));
    }
    Ok(())
}
