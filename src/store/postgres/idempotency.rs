//! Idempotency keys, in the transaction of their write.

use sqlx::{PgConnection, Row, types::Json};

use crate::{
    database::{DatabaseError, postgres as database},
    store::{
        IdempotencyKey, RowKey, StoreError, Transaction, TransactionOutcome, Version, WriteResult,
        idempotency::replay,
    },
};

/// SQLSTATE of a lock that was not available within `lock_timeout`.
const LOCK_NOT_AVAILABLE: &str = "55P03";

/// Keys deleted in one transaction.
const DELETE_BATCH_SIZE: u64 = 1000;

/// Inserts the key, or returns the answer that is stored under it.
///
/// # Errors
/// [`StoreError::KeyInFlight`] if another transaction has inserted it and has not ended.
pub(super) async fn insert_key(
    connection: &mut PgConnection,
    transaction: &Transaction,
    key: &IdempotencyKey,
) -> Result<Option<TransactionOutcome>, StoreError> {
    let fingerprint = transaction.fingerprint();
    let inserted = sqlx::query(
        "insert into fencegate.idempotency_key as k (scope, fingerprint, expires_at)
         values ($1, $2, clock_timestamp() + $3)
         on conflict (scope) do update
            set fingerprint = excluded.fingerprint, versions = null, existed = null,
                expires_at = excluded.expires_at
          where k.expires_at <= clock_timestamp()
         returning true",
    )
    .bind(key.scope())
    .bind(&fingerprint[..])
    .bind(key.ttl)
    .fetch_optional(&mut *connection)
    .await;
    match inserted {
        Ok(Some(_)) => return Ok(None),
        Ok(None) => {}
        Err(sqlx::Error::Database(error)) if error.code().is_some_and(|code| code == LOCK_NOT_AVAILABLE) => {
            return Err(StoreError::KeyInFlight);
        }
        Err(error) => return Err(error.into()),
    }
    // Not by name: records need no column `inserted_keys`, which an older schema lacks.
    let row = sqlx::query(
        "select fingerprint, versions, existed, to_jsonb(k) -> 'inserted_keys' as inserted_keys
           from fencegate.idempotency_key k where scope = $1",
    )
    .bind(key.scope())
    .fetch_optional(connection)
    .await?;
    // Another process may have deleted the expired key between the two statements: the next attempt inserts
    // it.
    let row =
        row.ok_or_else(|| DatabaseError::Conflict("the idempotency key has just been deleted".into()))?;
    let versions: Vec<Option<i64>> = row.try_get("versions")?;
    let existed: Vec<bool> = row.try_get("existed")?;
    let keys: Option<Json<Option<Vec<Option<String>>>>> = row.try_get("inserted_keys")?;
    let mut keys = keys.and_then(|Json(keys)| keys).into_iter().flatten();
    let written = versions.into_iter().zip(existed);
    let written = written.map(|(version, existed)| WriteResult {
        version: version.map(Version),
        existed,
        inserted_key: keys.next().flatten().and_then(|key| key.parse().ok()),
    });
    replay(transaction, row.try_get("fingerprint")?, written.collect()).map(Some)
}

/// Stores the answer with its key.
pub(super) async fn store_answer(
    connection: &mut PgConnection,
    key: &IdempotencyKey,
    written: &[WriteResult],
) -> Result<(), StoreError> {
    sqlx::query("update fencegate.idempotency_key set versions = $2, existed = $3 where scope = $1")
        .bind(key.scope())
        .bind(database::column(written, |written| {
            written.version.map(|version| version.0)
        }))
        .bind(database::column(written, |written| written.existed))
        .execute(&mut *connection)
        .await?;
    let inserted_keys = database::column(written, |written| {
        written.inserted_key.as_ref().map(RowKey::to_string)
    });
    if inserted_keys.iter().any(Option::is_some) {
        sqlx::query("update fencegate.idempotency_key set inserted_keys = $2 where scope = $1")
            .bind(key.scope())
            .bind(inserted_keys)
            .execute(connection)
            .await?;
    }
    Ok(())
}

/// Deletes expired keys, and returns their number.
pub(super) async fn delete_expired(pool: &database::PrimaryPool) -> Result<u64, StoreError> {
    let mut total = 0;
    loop {
        let mut transaction = database::begin(pool).await?;
        let deleted = sqlx::query(
            "delete from fencegate.idempotency_key where scope in (
                select scope from fencegate.idempotency_key where expires_at <= clock_timestamp()
                 order by expires_at limit $1 for update skip locked)",
        )
        .bind(i64::try_from(DELETE_BATCH_SIZE).unwrap_or(i64::MAX))
        .execute(&mut *transaction)
        .await?
        .rows_affected();
        database::commit_within_deadline(transaction).await?;
        total += deleted;
        if deleted < DELETE_BATCH_SIZE {
            return Ok(total);
        }
    }
}
