//! Idempotency keys, in the transaction of their write.

use sqlx::{AssertSqlSafe, Row};

use super::{request_session::RequestSession, statement::literal};
use crate::{
    database::{DatabaseError, postgres as database},
    store::{
        IdempotencyKey, RowKey, StoreError, Transaction, TransactionOutcome, Version, WriteResult,
        idempotency::replay,
    },
};

/// Keys deleted in one transaction.
const DELETE_BATCH_SIZE: u64 = 1000;

/// Keeps a request from waiting for a running one with the same key. [`insert_key`] resets it.
pub(crate) const SETTINGS: &str = "set local lock_timeout = '300ms'";

/// Inserts the key, or returns the answer that is stored under it.
///
/// # Errors
/// [`StoreError::KeyInFlight`] if another transaction has inserted it and has not ended.
pub(crate) async fn insert_key(
    session: &mut RequestSession,
    transaction: &Transaction,
    key: &IdempotencyKey,
) -> Result<Option<TransactionOutcome>, StoreError> {
    let fingerprint = transaction.fingerprint();
    let insert = sqlx::query(
        "insert into fencegate.idempotency_key as k (scope, fingerprint, expires_at)
         values ($1, $2, clock_timestamp() + $3)
         on conflict (scope) do update
            set fingerprint = excluded.fingerprint, versions = null, existed = null, inserted_keys = null,
                body = null, expires_at = excluded.expires_at
          where k.expires_at <= clock_timestamp()
         returning pg_catalog.set_config('lock_timeout', null, true)",
    )
    .bind(key.scope())
    .bind(&fingerprint[..])
    .bind(key.ttl);
    match session.fetch(insert).await.map_err(StoreError::from) {
        Ok(inserted) if inserted.is_empty() => {}
        Ok(_) => return Ok(None),
        Err(StoreError::Locked) => return Err(StoreError::KeyInFlight),
        Err(error) => return Err(error),
    }
    // The stored answer may not have reached the standbys yet, if the wait of its commit was cancelled.
    // The statement is planned each time, because a plan from the time when the table was small reads it all.
    let select = sqlx::query(
        "select fingerprint, versions, existed, inserted_keys, body, fencegate.require_durable_commit()
           from fencegate.idempotency_key where scope = $1",
    );
    let row = session
        .fetch(select.bind(key.scope()).persistent(false))
        .await?
        .pop();
    // Another process may have deleted the expired key between the two statements: the next attempt inserts
    // it.
    let row =
        row.ok_or_else(|| DatabaseError::Conflict("the idempotency key has just been deleted".into()))?;
    let versions: Vec<Option<i64>> = row.try_get("versions")?;
    let existed: Vec<bool> = row.try_get("existed")?;
    let keys: Option<Vec<Option<String>>> = row.try_get("inserted_keys")?;
    let mut keys = keys.into_iter().flatten();
    let mut body: Option<String> = row.try_get("body")?;
    let written = versions.into_iter().zip(existed);
    let written = written.map(|(version, existed)| WriteResult {
        version: version.map(Version),
        existed,
        inserted_key: keys.next().flatten().and_then(|key| key.parse().ok()),
        body: body.take(),
    });
    replay(transaction, row.try_get("fingerprint")?, written.collect()).map(Some)
}

/// Returns the start of a statement that updates the row of a key, which this transaction has inserted.
///
/// A plain `update` would read the table. Under serializable, requests with different keys would then conflict.
fn update_key(scope: &str) -> String {
    format!(
        "insert into fencegate.idempotency_key as k (scope, fingerprint, expires_at)
         values ({scope}, {scope}, now()) on conflict (scope) do update"
    )
}

/// Stores the JSON of the answer, which may be too long for the text of a statement.
pub(crate) async fn store_body(
    session: &mut RequestSession,
    key: &IdempotencyKey,
    body: &str,
) -> Result<(), sqlx::Error> {
    let query = sqlx::query(AssertSqlSafe(format!("{} set body = $2", update_key("$1"))));
    session.fetch(query.bind(key.scope()).bind(body)).await.map(drop)
}

/// Returns the statement that stores the rest of the answer, which is the row `answer` of a `with` clause. It has
/// no parameters, so that it can be sent together with the commit.
pub(crate) fn store_answer(key: &IdempotencyKey, written: &[WriteResult]) -> String {
    let existed = database::column(written, |written| written.existed.to_string()).join(", ");
    let keys = database::column(written, |written| {
        literal(written.inserted_key.as_ref().map(RowKey::to_string).as_deref())
    });
    let update = update_key(&format!(
        "pg_catalog.decode('{}', 'hex')",
        hex::encode(key.scope())
    ));
    format!(
        "{update} set versions = (select versions from answer), existed = array[{existed}],
                      inserted_keys = array[{}], body = coalesce((select body from answer), k.body)",
        keys.join(", "),
    )
}

/// Deletes expired keys, and returns their number.
pub(crate) async fn delete_expired(pool: &database::PrimaryPool) -> Result<u64, StoreError> {
    let mut total = 0;
    loop {
        let mut transaction = database::begin(pool).await?;
        // An index cannot search for `clock_timestamp()`. The statement is planned each time, because a plan
        // from the time when the table was small reads it all.
        let deleted = sqlx::query(
            "delete from fencegate.idempotency_key where ctid = any (array(
                select ctid from fencegate.idempotency_key where expires_at <= now()
                 order by expires_at limit $1 for update skip locked))",
        )
        .persistent(false)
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
