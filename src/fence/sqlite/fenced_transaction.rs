//! Fenced transactions in SQLite: they check their tokens while they hold the file's only write lock.

use sqlx::{Row, SqliteConnection};

use crate::{
    database::sqlite::{SqliteFile, SqliteTransaction},
    error::Error,
    fence::{Database, FencedTransaction, Isolation, Refusal, RefusalReason},
    types::{
        name::FenceName,
        token::{Token, TokenDigest},
    },
};

/// Checks that the token is the current one. In a transaction that began with `begin immediate` this stays
/// true until it ends: it holds the file's only write lock. `run` is the file's server run, not a job's run.
///
/// # Errors
/// Returns [`Error::Refused`] if the token may not write. The caller must then roll back.
pub async fn enter(
    connection: &mut SqliteConnection,
    run: &str,
    fence: &FenceName,
    token: &TokenDigest,
) -> Result<(), Error> {
    let row = sqlx::query(
        "select number, holder = $2 and server_run = $3 as is_current from current_token where name = $1",
    )
    .bind(fence.as_str())
    .bind(&token.hash[..])
    .bind(run)
    .fetch_optional(connection)
    .await?;
    let mut current = None;
    if let Some(row) = row {
        if row.try_get::<Option<bool>, _>("is_current")? == Some(true) {
            return Ok(());
        }
        current = Some(row.try_get("number")?);
    }
    Err(Error::Refused(Box::new(Refusal {
        reason: RefusalReason::Stale,
        fence: fence.clone(),
        presented: token.number,
        current,
    })))
}

impl Database for SqliteFile {
    type Transaction = SqliteTransaction;

    async fn begin_fenced(
        &self,
        fences: &[(&FenceName, &Token)],
        _: Isolation,
    ) -> Result<SqliteTransaction, Error> {
        let mut transaction = self.begin().await?;
        for (fence, token) in fences {
            enter(&mut transaction, self.server_run(), fence, &token.digest()).await?;
        }
        Ok(transaction)
    }
}

impl FencedTransaction<SqliteTransaction> {
    /// Commits the transaction. If this process knows that the lease has ended, it rolls back instead.
    ///
    /// # Errors
    /// Returns [`Error::LeaseLost`] if the lease has ended, and [`Error::Database`] with the errors of
    /// [`SqliteTransaction::commit`].
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction may or may not be committed.
    pub async fn commit(self) -> Result<(), Error> {
        Ok(self.into_live()?.commit().await?)
    }

    /// Rolls the transaction back. This is the same as dropping it.
    pub fn rollback(self) {
        drop(self.into_inner());
    }
}
