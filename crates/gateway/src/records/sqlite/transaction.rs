//! Writes, alone or together: each transaction has the file to itself.

use std::collections::BTreeMap;

use fencegate::{
    DatabaseError, Error, SqliteFile,
    internal::{
        fence::sqlite::{fenced_transaction::enter, schedule},
        types::token::TokenDigest,
    },
};
use sqlx::SqliteConnection;
use time::OffsetDateTime;

use super::{idempotency, now};
use crate::model::{
    IdempotencyKey, Operation, RecordId, RecordState, StoreError, Transaction, TransactionOutcome, Value,
    Version, WriteResult,
};

/// Runs a transaction: all of its operations, or none.
pub(crate) async fn run(
    file: &SqliteFile,
    transaction: &Transaction,
    key: Option<&IdempotencyKey>,
) -> Result<TransactionOutcome, StoreError> {
    if let Some(fence) = transaction.fences_without_token().first() {
        return Err(StoreError::TokenMissing((*fence).clone()));
    }
    if transaction.has_rows() {
        return Err(DatabaseError::Refused("tables and functions need Postgres".into()).into());
    }
    let mut connection = file.begin().await?;
    // Before the tokens are checked: a request that was committed gets its answer, even if its token is stale
    // by now.
    if let Some(key) = key
        && let Some(outcome) = idempotency::insert_key(&mut connection, transaction, key).await?
    {
        return Ok(outcome);
    }
    for (fence, token) in &transaction.tokens {
        enter(&mut connection, file.server_run(), fence, token).await?;
    }
    let mut records = BTreeMap::new();
    for (id, needs_value) in transaction.records() {
        let state = read(&mut connection, &id, needs_value).await?;
        records.insert(id, state);
    }
    let mut written = transaction.apply(&mut records, microseconds_since_1970())?;
    for (id, state) in &records {
        match (state, transaction.tokens.get(&id.0)) {
            (
                RecordState {
                    version: Some(version),
                    value: Some(value),
                },
                Some(token),
            ) => {
                put(&mut connection, id, value, *version, token).await?;
            }
            _ => delete(&mut connection, id).await?,
        }
    }
    for (index, operation) in transaction.operations.iter().enumerate() {
        if let Operation::Complete(fence) = operation {
            match schedule::complete(&mut connection, fence, &transaction.tokens[fence]).await {
                Ok(true) => written.insert(index, WriteResult::new(None, false)),
                Ok(false) => return Err(transaction.failed(index, StoreError::NotScheduled)),
                Err(Error::AlreadyCompleted(_)) => {
                    return Err(transaction.failed(index, StoreError::AlreadyCompleted));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
    if let Some(key) = key {
        idempotency::store_answer(&mut connection, key, &written).await?;
    }
    connection.commit().await?;
    Ok(TransactionOutcome {
        written,
        is_replayed: false,
    })
}

fn microseconds_since_1970() -> i64 {
    (OffsetDateTime::now_utc().unix_timestamp_nanos() / 1_000) as i64
}

async fn read(
    connection: &mut SqliteConnection,
    id: &RecordId,
    needs_value: bool,
) -> Result<RecordState, StoreError> {
    let row: Option<(i64, Option<Vec<u8>>, _)> = sqlx::query_as(
        "select version, case when $3 then value end as value, content_type
           from record where fence = $1 and key = $2",
    )
    .bind(id.0.as_str())
    .bind(id.1.as_str())
    .bind(needs_value)
    .fetch_optional(connection)
    .await?;
    let Some((version, bytes, content_type)) = row else {
        return Ok(RecordState::default());
    };
    Ok(RecordState {
        version: Some(Version(version)),
        value: bytes.map(|bytes| Value { bytes, content_type }),
    })
}

async fn put(
    connection: &mut SqliteConnection,
    id: &RecordId,
    value: &Value,
    version: Version,
    token: &TokenDigest,
) -> Result<(), StoreError> {
    sqlx::query(
        "insert into record (fence, key, value, content_type, version, token, updated_at)
         values ($1, $2, $3, $4, $5, $6, $7)
         on conflict (fence, key) do update set value = excluded.value, content_type = excluded.content_type,
            version = excluded.version, token = excluded.token, updated_at = excluded.updated_at",
    )
    .bind(id.0.as_str())
    .bind(id.1.as_str())
    .bind(&value.bytes)
    .bind(&value.content_type)
    .bind(version.0)
    .bind(token.number)
    .bind(now())
    .execute(connection)
    .await?;
    Ok(())
}

async fn delete(connection: &mut SqliteConnection, id: &RecordId) -> Result<(), StoreError> {
    sqlx::query("delete from record where fence = $1 and key = $2")
        .bind(id.0.as_str())
        .bind(id.1.as_str())
        .execute(connection)
        .await?;
    Ok(())
}
