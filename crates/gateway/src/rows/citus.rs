//! Diagnosis of requests that fail because of the way in which Citus was set up.

use fencegate::{DatabaseError, PrimaryPool, internal::database::postgres as database};
use sqlx::Row;

use crate::model::StoreError;

/// Selects whether the workers lack the functions of `sql/rows`. Citus only copies functions that are created
/// after Citus is installed.
pub const WORKERS_LACK_FUNCTIONS: &str = "
    select exists (select from pg_dist_node where groupid <> 0)
       and not exists (select from pg_dist_object
                        where classid = 'pg_proc'::regclass and objid = to_regproc('fencegate.row_json'))";

/// Replaces a `DatabaseError::Refused` with its likely cause, if Citus is set up wrongly. Citus has no error
/// codes for these causes, so this queries its catalog.
pub(crate) async fn explain<T>(pool: &PrimaryPool, result: Result<T, StoreError>) -> Result<T, StoreError> {
    let error = match result {
        Ok(output) => return Ok(output),
        Err(error) => error,
    };
    if let StoreError::Database(DatabaseError::Refused(_)) = error.cause()
        && let Ok(Some(cause)) = Box::pin(cause(pool)).await
    {
        return Err(cause);
    }
    Err(error)
}

async fn cause(pool: &PrimaryPool) -> Result<Option<StoreError>, DatabaseError> {
    let extension = || sqlx::query("select from pg_extension where extname = 'citus'");
    if database::optional(pool, extension).await?.is_none() {
        return Ok(None);
    }
    let table = database::one(pool, || {
        sqlx::query(
            "select min(format('fencegate.%I', c.relname))
               from pg_dist_partition p join pg_class c on c.oid = p.logicalrelid
              where c.relnamespace = 'fencegate'::regnamespace",
        )
    });
    if let Some(table) = table.await?.try_get(0)? {
        return Ok(Some(StoreError::Distributed(table)));
    }
    let row = database::one(pool, || sqlx::query(WORKERS_LACK_FUNCTIONS)).await?;
    let lack_functions: bool = row.try_get(0)?;
    let cause = DatabaseError::NotMigrated("the workers of Citus lack fencegate's functions".into());
    Ok(lack_functions.then(|| cause.into()))
}
