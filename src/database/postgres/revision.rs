//! The revision of the schema that this program needs, and the check for it.
//!
//! An older schema may have a function under the same name that promises less. So every way into the database
//! checks the revision, as part of a statement that it sends anyway: fencegate's own pools when they set up a
//! session, and an application's pool when it enters a fence.

use std::sync::LazyLock;

use crate::database::DatabaseError;

/// The one statement that installs or upgrades the schema. `tools/generate-schema` writes it.
pub const SCRIPT: &str = include_str!("../../../sql/schema.sql");

/// The revision of [`SCRIPT`], which `fencegate.revision()` returns after a migration.
pub static REVISION: LazyLock<i32> = LazyLock::new(|| {
    let declaration = SCRIPT.split_once("revision constant int := ");
    let digits = declaration.and_then(|(_, rest)| rest.split(';').next());
    digits
        .and_then(|digits| digits.parse().ok())
        .expect("the script declares its revision")
});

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
    let needed = *REVISION;
    if found >= needed {
        return Ok(());
    }
    Err(DatabaseError::NotMigrated(match found {
        0 => "the function fencegate.revision does not exist".into(),
        _ => format!("the schema has revision {found}, and this program needs {needed}"),
    }))
}
