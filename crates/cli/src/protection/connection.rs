//! Connections and transactions of `protect` and `unprotect`, and their errors.

use anyhow::bail;
use fencegate::{
    DatabaseError, PrimaryPool,
    internal::{
        database::{SqlState, postgres},
        lease::OuterLeases,
    },
};
use sqlx::{Postgres, Transaction, postgres::PgDatabaseError};

use crate::{args::ProtectionArgs, protection};

/// Returns the error for a role that lacks access to fencegate's schema. Postgres' own error names no role.
const MISSING_GRANT_QUERY: &str = "
    select format(
        'the role %1$I may not use fencegate. As %2$s, run: grant usage on schema fencegate to %1$I',
        current_user, n.nspowner::regrole)
      from pg_namespace n where n.nspname = 'fencegate' and not has_schema_privilege(n.oid, 'usage')";

impl ProtectionArgs {
    pub fn connect(&self) -> anyhow::Result<PrimaryPool> {
        let url = self.store.required_url()?;
        if url.starts_with("sqlite:") {
            bail!("only tables in Postgres can be protected, and the database is SQLite");
        }
        Ok(postgres::connect(&url, &postgres::PoolSize::default())?.for_current_schema())
    }

    /// Begins a transaction with the lock timeout. Fails if the role may not use fencegate.
    pub async fn begin(&self, pool: &PrimaryPool) -> anyhow::Result<Transaction<'static, Postgres>> {
        let leases = OuterLeases::from_environment();
        let mut transaction = protection::begin(pool, self.lock_timeout, &leases).await?;
        let missing_grant = sqlx::query_scalar::<_, String>(MISSING_GRANT_QUERY);
        if let Some(error) = missing_grant
            .fetch_optional(&mut *transaction)
            .await
            .map_err(explain)?
        {
            bail!(error);
        }
        Ok(transaction)
    }
}

/// Converts a database error for the user. An error that fencegate's functions raise keeps its hint.
pub fn explain(error: sqlx::Error) -> anyhow::Error {
    let postgres_error = error
        .as_database_error()
        .and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    match SqlState::of(&error).zip(postgres_error) {
        Some((SqlState::LockNotAvailable, _)) => {
            anyhow::anyhow!(
                "other transactions used the table for longer than --lock-timeout: nothing was changed, try \
                    again"
            )
        }
        // Errors that fencegate's functions raise.
        Some((
            SqlState::InvalidParameterValue
            | SqlState::InsufficientPrivilege
            | SqlState::UndefinedColumn
            | SqlState::WrongObjectType
            | SqlState::SyntaxError
            | SqlState::InvalidName
            | SqlState::DependentObjectsStillExist
            | SqlState::ObjectInUse
            | SqlState::MalformedTokenOrName,
            cause,
        )) => {
            let hint = cause.hint().map(|hint| format!(". {hint}")).unwrap_or_default();
            anyhow::anyhow!("{}{hint}", cause.message())
        }
        _ => DatabaseError::from(error).into(),
    }
}
