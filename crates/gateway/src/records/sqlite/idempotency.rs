//! Idempotency keys, in the transaction of their write. No key is ever in flight, because the file has one
//! writer at a time.

use fencegate::{DatabaseError, SqliteFile};
use sqlx::SqliteConnection;

use super::now;
use crate::model::{
    IdempotencyKey, StoreError, Transaction, TransactionOutcome, Version, WriteResult, replay,
};

/// Inserts the key, or returns the answer that is stored under it.
pub(super) async fn insert_key(
    connection: &mut SqliteConnection,
    transaction: &Transaction,
    key: &IdempotencyKey,
) -> Result<Option<TransactionOutcome>, StoreError> {
    let fingerprint = transaction.fingerprint();
    let ttl = i64::try_from(key.ttl.as_millis()).unwrap_or(i64::MAX);
    let inserted = sqlx::query(
        "insert into idempotency_key as k (scope, fingerprint, expires_at) values ($1, $2, $3)
         on conflict (scope) do update
            set fingerprint = excluded.fingerprint, written = null, expires_at = excluded.expires_at
          where k.expires_at <= $4
         returning 1",
    )
    .bind(key.scope())
    .bind(&fingerprint[..])
    .bind(now().saturating_add(ttl))
    .bind(now())
    .fetch_optional(&mut *connection)
    .await?;
    if inserted.is_some() {
        return Ok(None);
    }
    let query = sqlx::query_as("select fingerprint, written from idempotency_key where scope = $1");
    let (fingerprint, written): (Vec<u8>, String) = query.bind(key.scope()).fetch_one(connection).await?;
    let written: Vec<(Option<i64>, bool)> = serde_json::from_str(&written).map_err(unreadable)?;
    let written = written
        .into_iter()
        .map(|(version, existed)| WriteResult::new(version.map(Version), existed));
    replay(transaction, &fingerprint, written.collect()).map(Some)
}

/// Stores the answer with its key.
pub(super) async fn store_answer(
    connection: &mut SqliteConnection,
    key: &IdempotencyKey,
    written: &[WriteResult],
) -> Result<(), StoreError> {
    let written = written
        .iter()
        .map(|written| (written.version.map(|version| version.0), written.existed));
    sqlx::query("update idempotency_key set written = $2 where scope = $1")
        .bind(key.scope())
        .bind(serde_json::to_string(&written.collect::<Vec<_>>()).map_err(unreadable)?)
        .execute(connection)
        .await?;
    Ok(())
}

/// Deletes expired keys, and returns their number.
pub(crate) async fn delete_expired(file: &SqliteFile) -> Result<u64, StoreError> {
    let mut transaction = file.begin().await?;
    let deleted = sqlx::query("delete from idempotency_key where expires_at <= $1")
        .bind(now())
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await?;
    Ok(deleted.rows_affected())
}

fn unreadable(error: serde_json::Error) -> StoreError {
    DatabaseError::Corrupt(format!("an answer of an idempotency key ({error})")).into()
}
