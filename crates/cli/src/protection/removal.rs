//! Removes the protection of a table: in one transaction, or in several if it has many partitions.
//! `sql/protections/drop_trigger_batch.sql` decides that.

use anyhow::anyhow;
use fencegate::{
    PrimaryPool,
    internal::database::{SqlState, postgres},
};
use sqlx::{PgConnection, Postgres, Transaction, postgres::types::Oid};

use super::connection::explain;
use crate::args::ProtectionArgs;

/// Begins with `transaction`, and commits. `name` is for messages.
pub async fn unprotect(
    args: &ProtectionArgs,
    pool: &PrimaryPool,
    mut transaction: Transaction<'_, Postgres>,
    table: Oid,
    name: &str,
) -> anyhow::Result<()> {
    let is_done = remove_next(&mut transaction, table).await.map_err(explain)?;
    postgres::commit(transaction).await?;
    if is_done {
        return Ok(());
    }
    remove_rest(args, pool, table).await.map_err(|error| {
        error.context(format!(
            "{name} has lost some of its triggers, so unprotect or protect it again"
        ))
    })
}

async fn remove_rest(args: &ProtectionArgs, pool: &PrimaryPool, table: Oid) -> anyhow::Result<()> {
    loop {
        let mut transaction = args.begin(pool).await?;
        let is_done = match remove_next(&mut transaction, table).await {
            // `explain` would say that nothing was changed.
            Err(error) if SqlState::of(&error) == Some(SqlState::LockNotAvailable) => {
                return Err(anyhow!(
                    "other transactions used it for longer than --lock-timeout"
                ));
            }
            is_done => is_done.map_err(explain)?,
        };
        postgres::commit(transaction).await?;
        if is_done {
            return Ok(());
        }
    }
}

/// Drops the next batch of triggers, or all that are left. Returns whether the table is unprotected.
async fn remove_next(connection: &mut PgConnection, table: Oid) -> sqlx::Result<bool> {
    let batch = sqlx::query_scalar("select fencegate.drop_trigger_batch($1::oid)").bind(table);
    if batch.fetch_one(&mut *connection).await? {
        return Ok(false);
    }
    let rest = sqlx::query("select fencegate.unprotect($1::oid)").bind(table);
    rest.execute(connection).await?;
    Ok(true)
}
