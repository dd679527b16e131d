//! The schema in Postgres. One script installs and upgrades it, for this library as for psql and the clients.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Row};

pub use super::revision::{REVISION, SCRIPT};
use super::{
    commit::commit,
    primary_pool::PrimaryPool,
    revision::require_revision,
    statements::{acquire, begin, one},
};
use crate::database::{DatabaseError, SqlState};

/// Installs fencegate's schema in Postgres, or upgrades its tables, functions and table protections to this
/// version. You can run it on a live database, and from several processes at once. A newer schema is left
/// unchanged.
///
/// ```no_run
/// # async fn example(pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
/// fencegate::migrate(&pool).await?;
/// # Ok(())
/// # }
/// ```
///
/// A protected table keeps its earlier triggers if it stays busy for ten seconds, or if this role may not
/// change it. Postgres then sends a warning, and the result is still `Ok`. To finish, run
/// `call fencegate.renew_protections()` as the table's owner.
///
/// # Errors
/// - [`DatabaseError::Refused`] if the schema belongs to another role, was made by a version from before the
///   first release, is a mix of two versions, or contains an object of yours whose name fencegate needs.
/// - [`DatabaseError::NotPermitted`] if the role lacks a privilege, such as that to create the schema.
/// - [`DatabaseError::Conflict`] if the upgrade times out on a lock, or deadlocks.
/// - [`DatabaseError::Unavailable`] if the server is unreachable or read-only.
/// - [`DatabaseError::OutcomeUnknown`] if the commit was not confirmed. Call the function again.
///
/// # Cancel safety
/// The schema changes in one transaction, which may or may not be committed if you drop the future. Protected
/// tables that are in use are updated afterwards, and may keep their earlier triggers. Call the function
/// again to finish.
pub async fn migrate(pool: impl Into<PrimaryPool>) -> Result<(), DatabaseError> {
    migrate_with(&pool.into(), None).await
}

/// Like [`migrate`]. An upgrade may hold jobs back for `max_pause` at a time, while it waits for their open
/// transactions.
pub async fn migrate_with(pool: &PrimaryPool, max_pause: Option<Duration>) -> Result<(), DatabaseError> {
    let pool = &pool.for_any_schema();
    let mut transaction = begin(pool).await?;
    if let Some(pause) = max_pause {
        let setting = format!("set local fencegate.max_pause = '{} ms'", pause.as_millis());
        sqlx::raw_sql(AssertSqlSafe(setting))
            .execute(&mut *transaction)
            .await?;
    }
    // As a parameter, because sqlx logs the whole text of a slow statement.
    sqlx::query("select from pg_catalog.set_config('fencegate.script', $1, true)")
        .bind(SCRIPT)
        .execute(&mut *transaction)
        .await?;
    let run = "do $migrate$ begin execute pg_catalog.current_setting('fencegate.script'); end $migrate$";
    match sqlx::raw_sql(run).execute(&mut *transaction).await {
        // The script's own refusals.
        Err(sqlx::Error::Database(error))
            if error.code().as_deref() == Some(SqlState::RaiseException.code()) =>
        {
            return Err(DatabaseError::Refused(error.message().to_owned()));
        }
        ran => ran?,
    };
    commit(transaction).await?;
    // The script leaves out tables that are in use. This call retries them for ten seconds, and then warns.
    let renew = sqlx::raw_sql("call fencegate.renew_protections()");
    renew.execute(&mut *acquire(pool).await?).await?;
    Ok(())
}

/// Checks that the schema is as new as this program, and then that this role may use its tables.
///
/// # Errors
/// [`DatabaseError::NotMigrated`] or [`DatabaseError::NotPermitted`] if not.
pub async fn check_migrated(pool: &PrimaryPool) -> Result<(), DatabaseError> {
    let row = one(pool, || sqlx::query("select fencegate.revision()")).await?;
    require_revision(row.try_get(0)?)?;
    // A dump without data has the functions, too.
    let row = one(pool, || {
        sqlx::query("select exists (select from fencegate.migration)")
    });
    if row.await?.try_get(0)? {
        Ok(())
    } else {
        Err(DatabaseError::NotMigrated("the schema lacks its rows".into()))
    }
}
