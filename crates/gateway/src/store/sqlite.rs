//! Records in an SQLite file: for one machine, and for trying fencegate out.

use std::{fmt, path::PathBuf};

use async_trait::async_trait;
use fencegate::{DatabaseError, FenceName, RecordKey, SqliteFile};
use sqlx::{Row, sqlite::SqliteRow};
use time::OffsetDateTime;

use super::{RowStore, Store};
use crate::{
    model::{
        IdempotencyKey, Record, RecordInfo, StoreError, StoreLoad, Transaction, TransactionOutcome, Value,
        Version,
    },
    records::sqlite::{idempotency, transaction},
};

/// The records in an SQLite file.
pub struct SqliteStore {
    file: SqliteFile,
    path: PathBuf,
}

impl SqliteStore {
    /// Uses this file. The path is for messages only.
    pub fn new(file: SqliteFile, path: impl Into<PathBuf>) -> Self {
        Self {
            file,
            path: path.into(),
        }
    }
}

impl fmt::Debug for SqliteStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe())
    }
}

impl RowStore for SqliteStore {}

#[async_trait]
impl Store for SqliteStore {
    fn describe(&self) -> String {
        format!("sqlite file {}", self.path.display())
    }

    /// Does nothing: opening the file has migrated it.
    async fn migrate(&self) -> Result<(), StoreError> {
        Ok(())
    }

    async fn check(&self) -> Result<(), StoreError> {
        sqlx::query("select 1 from record limit 1")
            .fetch_optional(self.file.pool())
            .await?;
        Ok(())
    }

    async fn records(
        &self,
        fence: &FenceName,
        prefix: &str,
        after: &str,
        limit: u32,
    ) -> Result<Vec<RecordInfo>, StoreError> {
        let rows = sqlx::query(
            "select key, version, content_type, length(value) as length, updated_at from record
              where fence = $1 and key >= $2 and key < $3 and key > $4
              order by key limit $5",
        )
        .bind(fence.as_str())
        .bind(prefix)
        .bind(prefix_end(prefix))
        .bind(after)
        .bind(limit)
        .fetch_all(self.file.pool())
        .await?;
        rows.iter().map(read_record_info).collect()
    }

    async fn read(&self, fence: &FenceName, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        let row = sqlx::query_as(
            "select value, content_type, version, updated_at from record where fence = $1 and key = $2",
        )
        .bind(fence.as_str())
        .bind(key.as_str())
        .fetch_optional(self.file.pool())
        .await?;
        row.map(|(bytes, content_type, version, updated_at)| {
            Ok(Record {
                value: Value { bytes, content_type },
                version: Version(version),
                updated_at: read_time(updated_at)?,
            })
        })
        .transpose()
    }

    async fn transact(
        &self,
        transaction: &Transaction,
        key: Option<&IdempotencyKey>,
    ) -> Result<TransactionOutcome, StoreError> {
        transaction::run(&self.file, transaction, key).await
    }

    async fn delete_expired_keys(&self) -> Result<u64, StoreError> {
        idempotency::delete_expired(&self.file).await
    }

    fn load(&self) -> StoreLoad {
        let pool = self.file.pool();
        let (open, idle) = (pool.size() as usize, pool.num_idle());
        StoreLoad {
            queued_writes: 0,
            busy_connections: open.saturating_sub(idle),
            idle_connections: idle,
        }
    }
}

fn read_time(ms: i64) -> Result<OffsetDateTime, StoreError> {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000);
    time.map_err(|_| DatabaseError::Corrupt(format!("the time {ms} ms")).into())
}

fn read_record_info(row: &SqliteRow) -> Result<RecordInfo, StoreError> {
    let key: String = row.try_get("key")?;
    Ok(RecordInfo {
        key: key
            .parse()
            .map_err(|_| DatabaseError::Corrupt("a malformed record key".into()))?,
        version: Version(row.try_get("version")?),
        content_type: row.try_get("content_type")?,
        length: row.try_get::<i64, _>("length")?.unsigned_abs(),
        updated_at: read_time(row.try_get("updated_at")?)?,
    })
}

/// Returns a string that sorts after all keys that start with `prefix`. It is longer than any key, so no key
/// can equal it.
fn prefix_end(prefix: &str) -> String {
    let mut bound = prefix.to_owned();
    bound.extend(std::iter::repeat_n(
        char::MAX,
        RecordKey::MAX_LENGTH / char::MAX.len_utf8() + 1,
    ));
    bound
}
