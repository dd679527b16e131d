//! What is left to do after a migration, and the removal of fencegate's schema.

use anyhow::bail;
use fencegate::{
    PrimaryPool,
    internal::database::postgres::{self, begin_without_standby_check},
};
use sqlx::{AssertSqlSafe, Row};

use crate::protection::connection::explain;

const IS_OWNER_QUERY: &str =
    "select pg_has_role(nspowner, 'usage') from pg_namespace where nspname = 'fencegate'";

/// Returns the tables that have the triggers of an earlier version, each with its owner.
pub async fn outdated_protections(pool: &PrimaryPool) -> anyhow::Result<Vec<(String, String)>> {
    let query = sqlx::query_as(
        "select format('%s.%I', c.relnamespace::regnamespace, c.relname), c.relowner::regrole::text
           from fencegate.outdated_protections() o join pg_class c on c.oid = o.relation order by 1",
    );
    Ok(query
        .fetch_all(&mut *begin_without_standby_check(pool).await?)
        .await?)
}

/// Returns the steps that the role which has installed the schema could not take.
pub async fn setup_warnings(pool: &PrimaryPool) -> anyhow::Result<Vec<String>> {
    let query = sqlx::query_scalar("select fencegate.setup_warnings()");
    Ok(query
        .fetch_all(&mut *begin_without_standby_check(pool).await?)
        .await?)
}

/// Calls `fencegate.uninstall`. Returns false if the database has no such schema.
pub async fn uninstall(pool: PrimaryPool, delete_records: bool, force: bool) -> anyhow::Result<bool> {
    let schemas = postgres::rows(&pool, || sqlx::query(IS_OWNER_QUERY)).await?;
    let Some(schema) = schemas.first() else {
        return Ok(false);
    };
    let is_owner: bool = schema.try_get(0)?;
    if !is_owner {
        bail!(
            "this role may not remove fencegate: connect as a superuser, or as the owner of the schema \
                 fencegate and of the protected tables"
        );
    }
    let mut connection = postgres::acquire(&pool.for_current_schema()).await?;
    // Call the procedure without a prepared statement. Poolers keep those only within a transaction, and
    // the procedure cannot run in one, because it commits.
    let call = format!("call fencegate.uninstall({delete_records}, {force})");
    let call = sqlx::raw_sql(AssertSqlSafe(call));
    call.execute(&mut *connection).await.map_err(explain)?;
    Ok(true)
}
