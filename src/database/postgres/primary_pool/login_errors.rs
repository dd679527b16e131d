//! The error that a caller gets if the pool cannot open a connection.

use std::sync::atomic::Ordering;

use super::PrimaryPool;
use crate::database::{DatabaseError, postgres::server_group::ServerGroup};

impl PrimaryPool {
    /// Converts the error of a connection to one server.
    pub(super) fn connection_error(&self, error: sqlx::Error) -> DatabaseError {
        self.certificate_error(&error).unwrap_or_else(|| error.into())
    }

    /// Returns the error of a search that has found no primary in time.
    pub(super) fn search_error(&self, servers: &ServerGroup) -> DatabaseError {
        let search = &servers.search;
        let error = search
            .problems
            .lock()
            .values()
            .find_map(|error| self.certificate_error(error));
        error.unwrap_or_else(|| search.timeout_error())
    }

    /// Returns the error if a certificate or a key of ours has caused the failure.
    fn certificate_error(&self, error: &sqlx::Error) -> Option<DatabaseError> {
        let cause = self
            .servers
            .as_ref()?
            .connector
            .list
            .explain_certificate_error(error)?;
        // Files that have worked may be in the middle of a rotation, so a leader must keep retrying.
        Some(if self.has_logged_in.load(Ordering::Relaxed) {
            DatabaseError::Unavailable(cause)
        } else if matches!(error, sqlx::Error::Io(_)) {
            DatabaseError::CertificateFile(cause)
        } else {
            DatabaseError::Url(cause)
        })
    }
}
