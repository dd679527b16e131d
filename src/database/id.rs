//! The identity of a database. Several databases may share a lock service, and have fences with the same
//! name.
//!
//! A forced release does not remove the lock of another database, and only revokes the token in its own. But
//! a database that was restored from another's base backup has the same identity, so a forced release there
//! ends the original's lease.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Hexadecimal digits that identify a Postgres database, on its primary and its standbys. The default is an
/// unknown database, such as an SQLite file, or that of a stored lock that names none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DatabaseId(String);

impl DatabaseId {
    /// Wraps the digits that `Display` has printed.
    pub fn new(digits: &str) -> Self {
        Self(digits.to_owned())
    }

    /// Returns whether both databases are known, and are not the same.
    pub fn differs_from(&self, other: &Self) -> bool {
        !self.0.is_empty() && !other.0.is_empty() && self.0 != other.0
    }

    /// Queries the server. The database is unknown if a provider hides the system identifier.
    #[cfg(feature = "postgres-base")]
    pub(crate) async fn read(pool: &super::postgres::PrimaryPool) -> Result<Self, super::DatabaseError> {
        use sqlx::Row;

        use super::DatabaseError::{NotMigrated, NotPermitted, Refused};

        let query = "select to_hex(s.system_identifier) || to_hex(d.oid::bigint)
                       from pg_control_system() s, pg_database d where d.datname = current_database()";
        // A missing migration must not pass for a hidden identifier.
        match super::postgres::one(&pool.for_any_schema(), || sqlx::query(query)).await {
            Ok(row) => Ok(Self(row.try_get(0)?)),
            Err(NotMigrated(_) | NotPermitted(_) | Refused(_)) => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }
}

impl fmt::Display for DatabaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
