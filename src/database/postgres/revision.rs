//! The revision of the schema that this program needs, and the check for it.
//!
//! An older schema may have a function under the same name that promises less. So every way into the database
//! checks the revision, as part of a statement that it sends anyway: fencegate's own pools when they set up a
//! session, and an application's pool when it enters a fence.

use crate::database::DatabaseError;

/// The one statement that installs or upgrades the schema. `tools/generate-schema` writes it.
pub const SCRIPT: &str = include_str!("../../../sql/schema.sql");

/// The revision of [`SCRIPT`], which `fencegate.revision()` returns after a migration.
pub const REVISION: i32 = include!("revision.txt");

/// The SQL of the column `revision`, which cannot fail as a call of `fencegate.revision()` could. It is 0 if
/// that function is missing, and null if the role may not use the schema.
macro_rules! revision_column {
    () => {
        "case when has_schema_privilege(to_regnamespace('fencegate'), 'usage') is not false
              then coalesce(substring(pg_get_functiondef(to_regproc('fencegate.revision'))
                                      from 'select ([0-9]+)')::int, 0) end as revision"
    };
}
pub(super) use revision_column;

/// Fails with [`DatabaseError::NotMigrated`] if the schema's revision is older than this program's.
pub(crate) fn require_revision(found: i32) -> Result<(), DatabaseError> {
    if found >= REVISION {
        return Ok(());
    }
    Err(DatabaseError::NotMigrated(match found {
        0 => "the function fencegate.revision does not exist".into(),
        _ => format!("the schema has revision {found}, and this program needs {REVISION}"),
    }))
}
