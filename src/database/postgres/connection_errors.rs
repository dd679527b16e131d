//! What an error says about its connection.

use sqlx::postgres::{PgDatabaseError, PgSeverity};

use crate::database::{SqlClass, SqlState};

/// The source files of postgres_fdw and dblink that report the errors of another server, with its codes.
const FOREIGN_SERVER_FILES: [&str; 2] = ["connection.c", "dblink.c"];

/// Returns whether the error is about a foreign server of the user's, and not about this session.
pub fn is_from_foreign_server(error: &sqlx::Error) -> bool {
    of_postgres(error).is_some_and(|error| {
        error.severity() == PgSeverity::Error
            && error
                .file()
                .is_some_and(|file| FOREIGN_SERVER_FILES.contains(&file))
    })
}

/// Returns whether the connection broke, or the server ended the session or is read-only. Another connection
/// may then succeed.
pub(crate) fn is_dead_connection(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(error) => error.kind() != std::io::ErrorKind::TimedOut,
        sqlx::Error::Protocol(_) => true,
        _ if is_from_foreign_server(error) => false,
        _ => SqlState::of(error).is_some_and(SqlState::is_shutdown) || is_from_read_only_server(error),
    }
}

/// Returns whether the server refused a statement because it is a standby or read-only. Nothing was written.
pub fn is_from_read_only_server(error: &sqlx::Error) -> bool {
    match SqlState::of(error) {
        _ if is_from_foreign_server(error) => false,
        Some(SqlState::ReadOnlyTransaction) => true,
        // From `fencegate.refuse_standby`. With a server that starts or stops, the error is fatal.
        Some(SqlState::CannotConnectNow) => {
            of_postgres(error).map(PgDatabaseError::severity) == Some(PgSeverity::Error)
        }
        // "Recovery is in progress", in any language. `fencegate.timeline` calls this function.
        Some(SqlState::NotInPrerequisiteState) => {
            of_postgres(error).and_then(PgDatabaseError::routine) == Some("pg_current_wal_lsn")
        }
        _ => false,
    }
}

/// Returns whether a connection can be used after this error.
pub fn is_usable_after(error: &sqlx::Error) -> bool {
    of_postgres(error).map(PgDatabaseError::severity) == Some(PgSeverity::Error) && !is_dead_connection(error)
}

/// Returns whether the server closed the connection before it was ready.
pub(super) fn is_cut_off(error: &sqlx::Error) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    let kind = match error {
        sqlx::Error::Io(error) => error.kind(),
        _ => return false,
    };
    [BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof].contains(&kind)
}

/// Returns whether the server rejected the login. Some report an expired token without the code for
/// passwords.
pub(super) fn is_login_rejected(error: &sqlx::Error) -> bool {
    // PgBouncer reports it as a protocol violation.
    SqlClass::of(error) == Some(SqlClass::Authorization) || SqlState::ProtocolViolation.matches(error)
}

fn of_postgres(error: &sqlx::Error) -> Option<&PgDatabaseError> {
    error.as_database_error()?.try_downcast_ref()
}
