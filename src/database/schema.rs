//! The schema in Postgres. One script installs and upgrades it, for this library as for psql and the clients.

use std::sync::LazyLock;

use sqlx::Row;

use super::{
    DatabaseError,
    postgres::{PrimaryPool, begin, commit, one},
};

/// Everything that [`migrate`] does, as one statement. `tools/generate-schema` writes it.
pub const SCRIPT: &str = include_str!("../../sql/schema.sql");

/// The revision of [`SCRIPT`], which `fencegate.revision()` returns after [`migrate`].
pub static REVISION: LazyLock<i32> = LazyLock::new(|| {
    let declaration = SCRIPT.split_once("revision constant int := ");
    let digits = declaration.and_then(|(_, rest)| rest.split(';').next());
    digits
        .and_then(|digits| digits.parse().ok())
        .expect("the script declares its revision")
});

/// Brings tables, functions and protections up to this version. Safe to run twice at once, and on a live
/// database. A newer schema stays as it is.
///
/// # Errors
/// [`DatabaseError::Refused`] if the schema belongs to another role, or was made by a version from before
/// the first release.
pub async fn migrate(pool: impl Into<PrimaryPool>) -> Result<(), DatabaseError> {
    let mut transaction = begin(&pool.into()).await?;
    match sqlx::raw_sql(SCRIPT).execute(&mut *transaction).await {
        // The script's own refusals.
        Err(sqlx::Error::Database(error)) if error.code().as_deref() == Some("P0001") => {
            Err(DatabaseError::Refused(error.message().to_owned()))
        }
        Err(error) => Err(error.into()),
        Ok(_) => commit(transaction).await,
    }
}

/// Checks that the schema is as new as this program.
///
/// # Errors
/// [`DatabaseError::NotMigrated`] if not.
pub async fn check_migrated(pool: &PrimaryPool) -> Result<(), DatabaseError> {
    let found: i32 = one(pool, || sqlx::query("select fencegate.revision()"))
        .await?
        .try_get(0)?;
    if found < *REVISION {
        return Err(DatabaseError::NotMigrated(format!(
            "the schema has revision {found}, and this program needs {}",
            *REVISION
        )));
    }
    Ok(())
}
