//! What `protect` and `run` share when they change the protection of tables.

pub mod all_tables;
pub mod connection;
pub mod exemptions;
pub mod removal;
pub mod tables;

use std::time::Duration;

use fencegate::{
    DatabaseError, PrimaryPool,
    internal::{database::postgres, lease::OuterLeases},
};
use sqlx::{Postgres, Transaction, postgres::types::Oid};

const SETTINGS: &str = "
    select set_config('lock_timeout', $1, true), set_config('jit', 'off', true),
           set_config('fencegate.token',
                      concat_ws(' ', nullif($2, ''), current_setting('fencegate.token', true)), true)";

/// Begins a transaction that has the tokens of these leases, which a protected schema needs.
pub async fn begin(
    pool: &PrimaryPool,
    lock_timeout: Duration,
    leases: &OuterLeases,
) -> Result<Transaction<'static, Postgres>, DatabaseError> {
    let mut transaction = postgres::begin(pool).await?;
    let timeout = lock_timeout.as_millis().clamp(1, i32::MAX as u128);
    let settings = sqlx::query(SETTINGS).bind(format!("{timeout}ms"));
    settings
        .bind(leases.expose_tokens())
        .execute(&mut *transaction)
        .await?;
    Ok(transaction)
}

/// What [`make_optional`] or [`protect_new_partitions`] has done with a table.
pub enum TableOutcome {
    Protected,
    /// It has got another protection, or an exemption, since it was listed.
    Kept,
    /// It has been dropped since it was listed.
    Dropped,
    /// Postgres has rejected the change, so the table is as it was.
    Rejected(sqlx::Error),
}

/// Gives a table optional mode, and commits. It leaves the warning about takeovers to the caller.
pub async fn make_optional(
    transaction: Transaction<'_, Postgres>,
    table: Oid,
) -> Result<TableOutcome, DatabaseError> {
    let call = "select fencegate.make_optional($1::oid) from set_config('fencegate.has_warned', 'on', true)";
    commit_call(transaction, call, table).await
}

/// Extends a table's enforce mode to its new partitions, and commits.
pub async fn protect_new_partitions(
    transaction: Transaction<'_, Postgres>,
    table: Oid,
) -> Result<TableOutcome, DatabaseError> {
    commit_call(
        transaction,
        "select fencegate.protect_new_partitions($1::oid)",
        table,
    )
    .await
}

async fn commit_call(
    mut transaction: Transaction<'_, Postgres>,
    call: &'static str,
    table: Oid,
) -> Result<TableOutcome, DatabaseError> {
    let call = sqlx::query_scalar(call).bind(table);
    let outcome = match call.fetch_one(&mut *transaction).await {
        Ok(Some(true)) => TableOutcome::Protected,
        Ok(Some(false)) => TableOutcome::Kept,
        Ok(None) => TableOutcome::Dropped,
        Err(error @ sqlx::Error::Database(_)) => return Ok(TableOutcome::Rejected(error)),
        Err(error) => return Err(error.into()),
    };
    postgres::commit(transaction).await?;
    Ok(outcome)
}
