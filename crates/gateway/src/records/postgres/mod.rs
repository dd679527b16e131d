//! Writes of records inside a transaction. Single puts and deletes without an idempotency key try
//! a batch first.
//!
//! To avoid deadlocks, a transaction takes its locks in the same order as a batch: first the
//! tokens by fence, then the records by fence and key. A batch with conditions can deviate from that order if
//! another writer has just inserted a record. Even then the batch is never the victim of a deadlock, because
//! its lock timeout is shorter than Postgres' default `deadlock_timeout`.

mod batch_statement;
mod batches;

use std::collections::BTreeMap;

use fencegate::{DatabaseError, internal::database::postgres::column};
use sqlx::Row;

pub(crate) use self::batches::RecordBatches;
use crate::{
    model::{RecordId, RecordState, StoreError, Transaction, Value, Version, WriteResult},
    session::{
        request_session::RequestSession,
        statement::{Parameters, classify_own, enter_fences},
    },
};

/// The settings of a transaction while it writes records. They make the planner use the primary key, even if
/// the table has just grown and its statistics are outdated.
pub(crate) const SETTINGS: &str =
    "set local search_path = pg_catalog, pg_temp; set local enable_seqscan = off;
    set local enable_hashjoin = off; set local enable_mergejoin = off";

/// Undoes [`SETTINGS`], before the user's tables are written.
pub(crate) const RESET_SETTINGS: &str = "set local search_path = default; set local enable_seqscan = default;
    set local enable_hashjoin = default; set local enable_mergejoin = default";

/// Enters the fences of a transaction and writes its records. Returns one result for each write of a record.
pub(crate) async fn write(
    session: &mut RequestSession,
    transaction: &Transaction,
) -> Result<Vec<WriteResult>, StoreError> {
    let (mut records, now) = lock_records(session, transaction).await?;
    let written = transaction.apply(&mut records, now)?;
    write_records(session, transaction, &records).await?;
    Ok(written)
}

/// Enters the fences, and locks the records in order. Returns their state, and the database's time. A record
/// that does not exist gets a placeholder row with version 0, which is replaced or deleted before the commit.
///
/// The `insert` runs first, and takes all locks. `for update` then reads the newest version of each row,
/// which may be newer than the statement's snapshot.
async fn lock_records(
    session: &mut RequestSession,
    transaction: &Transaction,
) -> Result<(BTreeMap<RecordId, RecordState>, i64), StoreError> {
    let ids = transaction.records();
    let mut parameters = Parameters::default();
    let fences = parameters.list(ids.keys().map(|(fence, _)| Some(fence.to_string())));
    let keys = parameters.list(ids.keys().map(|(_, key)| Some(key.to_string())));
    let needs_values = parameters.list(ids.values().map(|needs_value| Some(needs_value.to_string())));
    let enter = enter_fences(&mut parameters, transaction);
    let statement = parameters.finish(format!(
        "with wanted as (
             select * from unnest({fences}, {keys}, {needs_values}::boolean[])
                           with ordinality w (fence, key, needs_value, n)
         ), inserted as (
             insert into fencegate.record (fence, key, value, content_type, version, token)
             select w.fence, w.key, '', '', 0, 0 from wanted w where (select {enter}) order by w.n
             on conflict (fence, key) do update set version = 0 where false
             returning fence, key
         )
         select case when (w.fence, w.key) in (table inserted) then 0 else r.version end as version,
                r.value, coalesce(r.content_type, '') as content_type, fencegate.new_version() as now
           from wanted w
           left join lateral (
               select r.version, case when w.needs_value then r.value end as value, r.content_type
                 from fencegate.record r
                where (select count(*) >= 0 from inserted) and r.fence = w.fence and r.key = w.key
                  for update) r on true
          order by w.n"
    ));
    let mut rows = session.fetch(statement.query()).await.map_err(classify_own)?;
    // A null version means that another transaction inserted the record after the statement's snapshot. The
    // record is locked now, so run the statement again to read it with a new snapshot.
    if rows
        .iter()
        .any(|row| matches!(row.try_get("version"), Ok(None::<i64>)))
    {
        rows = session.fetch(statement.query()).await.map_err(classify_own)?;
    }
    if rows.len() != ids.len() {
        return Err(DatabaseError::Corrupt("fewer records than were locked".into()).into());
    }
    let (mut records, mut now) = (BTreeMap::new(), 0);
    for (id, row) in ids.into_keys().zip(rows) {
        now = row.try_get("now")?;
        let version: i64 = row.try_get("version")?;
        let bytes: Option<Vec<u8>> = row.try_get("value")?;
        let content_type = row.try_get("content_type")?;
        let state = match version {
            0 => RecordState::default(),
            version => RecordState {
                version: Some(Version(version)),
                value: bytes.map(|bytes| Value { bytes, content_type }),
            },
        };
        records.insert(id, state);
    }
    Ok((records, now))
}

/// Writes the final state of each record. The rows are locked, so the order does not matter.
async fn write_records(
    session: &mut RequestSession,
    transaction: &Transaction,
    records: &BTreeMap<RecordId, RecordState>,
) -> Result<(), StoreError> {
    let (mut put, mut deleted) = (Vec::new(), Vec::new());
    for ((fence, key), state) in records {
        let (fence_name, key) = (fence.as_str(), key.as_str());
        match (state, transaction.tokens.get(fence)) {
            (
                RecordState {
                    version: Some(version),
                    value: Some(value),
                },
                Some(token),
            ) => {
                put.push((fence_name, key, value, version.0, token.number));
            }
            _ => deleted.push((fence_name, key)),
        }
    }
    let query = sqlx::query(
        "with deleted as (
             delete from fencegate.record r using unnest($7::text[], $8::text[]) w(fence, key)
              where r.fence = w.fence and r.key = w.key)
         update fencegate.record r
            set value = w.value, content_type = w.content_type, version = w.version, token = w.token,
                updated_at = clock_timestamp()
           from unnest($1::text[], $2::text[], $3::bytea[], $4::text[], $5::bigint[], $6::bigint[])
                w(fence, key, value, content_type, version, token)
          where r.fence = w.fence and r.key = w.key",
    )
    .bind(column(&put, |row| row.0))
    .bind(column(&put, |row| row.1))
    .bind(column(&put, |row| &row.2.bytes[..]))
    .bind(column(&put, |row| row.2.content_type.as_str()))
    .bind(column(&put, |row| row.3))
    .bind(column(&put, |row| row.4))
    .bind(column(&deleted, |row| row.0))
    .bind(column(&deleted, |row| row.1));
    session.fetch(query).await?;
    Ok(())
}
