//! Transactions of one client, each on a separate connection.
//!
//! Each one checks its tokens in the order of their fences, then locks its records in the order of theirs, as
//! the batches of group commit do. A batch with conditions leaves that order where another writer has just
//! inserted a record. So a transaction waits for a lock for less time than Postgres takes to look for a
//! deadlock, then rolls back and starts again: no batch is ever the victim of a deadlock.
//!
//! The rows of the user's tables are written after the records, in the order of their operations.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use parking_lot::Mutex;
use sqlx::{PgConnection, Row};
use tokio::time::Instant;

use super::{
    connection_share::{ConnectionPermit, ConnectionShare},
    idempotency,
    rows::{self, Catalog, DEFINITION_TTL, Definitions},
};
use crate::{
    database::{DatabaseError, postgres as database},
    fence::postgres::enter_by_digest,
    name::FenceName,
    retry::random_part,
    store::{
        IdempotencyKey, JsonRow, RowError, RowKey, StoreError, Table, Transaction, TransactionOutcome, Value,
        Version, WriteResult,
        transaction::{RecordId, RecordState},
    },
};

/// `lock_timeout` in milliseconds: below `deadlock_timeout`, which is a second.
pub(super) const LOCK_TIMEOUT_MS: &str = "300";

/// How long a transaction is repeated after conflicts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest pause between two attempts.
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Runs transactions, and everything that may wait for a lock on a user's table.
pub(super) struct TransactionRunner {
    pool: database::PrimaryPool,
    connections: ConnectionShare,
    catalog: Catalog,
    /// Tables on which a single statement got no answer. It waits for a lock on the table before it can set
    /// `lock_timeout`, and keeps its session meanwhile. So no more are sent until a transaction succeeds.
    stalled_tables: Mutex<HashSet<String>>,
}

impl TransactionRunner {
    pub(super) fn new(pool: database::PrimaryPool) -> Self {
        Self {
            connections: ConnectionShare::new(pool.clone()),
            catalog: Catalog::new(pool.clone()),
            stalled_tables: Mutex::default(),
            pool,
        }
    }

    /// Runs a transaction: all of its operations, or none.
    ///
    /// # Errors
    /// [`DatabaseError::Overloaded`] if too many transactions wait, or for too long.
    pub(super) async fn run(
        &self,
        transaction: &Transaction,
        key: Option<&IdempotencyKey>,
    ) -> Result<TransactionOutcome, StoreError> {
        if let Some(fence) = transaction.fences_without_token().first() {
            return Err(StoreError::TokenMissing((*fence).clone()));
        }
        let mut permit = self.connections.acquire().await?;
        if key.is_none()
            && let Some(written) = self.write_row_alone(&mut permit, transaction).await?
        {
            return Ok(TransactionOutcome {
                written: vec![written],
                is_replayed: false,
            });
        }
        let tables: Vec<_> = transaction.row_operations().map(|(_, row)| &*row.table).collect();
        let attempt = |definitions| attempt(&self.pool, transaction, key, definitions);
        let outcome = self.repeat(permit, &tables, attempt).await?;
        for table in tables {
            self.stalled_tables.lock().remove(&table.name);
        }
        Ok(outcome)
    }

    pub(super) async fn check_table(&self, table: &Table) -> Result<(), StoreError> {
        self.catalog.definition(table, Duration::ZERO).await.map(drop)
    }

    pub(super) async fn read_row(
        &self,
        table: &Table,
        fence: &FenceName,
        key: &RowKey,
        max_length: usize,
    ) -> Result<Option<JsonRow>, StoreError> {
        let attempt = |definitions: Definitions| async move {
            let mut connection = database::begin_to_read(&self.pool).await?;
            let definition = &definitions[&table.name];
            within_deadline(rows::read(&mut connection, definition, fence, key, max_length)).await
        };
        self.repeat(self.connections.acquire().await?, &[table], attempt)
            .await
    }

    /// Tries to write the only row of a transaction in one statement. Returns `None` if nothing was changed.
    async fn write_row_alone(
        &self,
        permit: &mut ConnectionPermit<'_>,
        transaction: &Transaction,
    ) -> Result<Option<WriteResult>, StoreError> {
        let Some((operation, token)) = transaction.single_row_write() else {
            return Ok(None);
        };
        let table = &operation.table;
        if self.stalled_tables.lock().contains(&table.name) {
            return Ok(None);
        }
        let definition = self.catalog.definition(table, DEFINITION_TTL).await?;
        let written = rows::write_alone(permit.kept_connection(), &definition, operation, token).await;
        if let Err(DatabaseError::OutcomeUnknown(_)) = written {
            self.stalled_tables.lock().insert(table.name.clone());
        }
        Ok(written?)
    }

    /// Calls `attempt` with the definitions of these tables, and again after an error that may pass.
    async fn repeat<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        mut permit: ConnectionPermit<'_>,
        tables: &[&Table],
        attempt: impl Fn(Definitions) -> F,
    ) -> Result<T, StoreError> {
        permit.release_kept_connection();
        let give_up = Instant::now() + RETRY_TIMEOUT;
        let mut may_repeat_race = true;
        loop {
            let definitions = self.catalog.definitions(tables, DEFINITION_TTL).await?;
            let error = match attempt(definitions.clone()).await {
                Err(error) if Instant::now() < give_up => error,
                outcome => return outcome,
            };
            match error.cause() {
                StoreError::Database(DatabaseError::Conflict(_)) => {
                    tokio::time::sleep(random_part(MAX_RETRY_PAUSE)).await;
                }
                // Another writer may have inserted the row between two statements.
                StoreError::Row(RowError::Duplicate(_) | RowError::Skipped) if may_repeat_race => {
                    may_repeat_race = false;
                }
                // A table may have been altered since its definition was read.
                StoreError::Row(RowError::Invalid(_) | RowError::OtherFence(_))
                | StoreError::Database(DatabaseError::Refused(_))
                    if self.catalog.definitions(tables, Duration::ZERO).await? != definitions => {}
                _ => return Err(error),
            }
        }
    }
}

async fn attempt(
    pool: &database::PrimaryPool,
    transaction: &Transaction,
    key: Option<&IdempotencyKey>,
    definitions: Definitions,
) -> Result<TransactionOutcome, StoreError> {
    let mut connection = database::begin(pool).await?;
    let outcome = within_deadline(execute(&mut connection, transaction, key, &definitions)).await?;
    database::commit_within_deadline(connection).await?;
    Ok(outcome)
}

/// Runs the statements before a commit.
async fn within_deadline<T>(
    statements: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    let executed = tokio::time::timeout(database::STATEMENT_TIMEOUT, statements).await;
    let late = |_| DatabaseError::Unavailable("the transaction took too long, and was rolled back".into());
    executed.map_err(late)?
}

/// Runs everything but the commit.
async fn execute(
    connection: &mut PgConnection,
    transaction: &Transaction,
    key: Option<&IdempotencyKey>,
    definitions: &Definitions,
) -> Result<TransactionOutcome, StoreError> {
    // Records are found by their primary key, even if the statistics of a table that has just grown suggest
    // otherwise.
    sqlx::query(
        "select set_config('lock_timeout', $1, true), set_config('search_path', 'pg_catalog, pg_temp', true),
                set_config('enable_seqscan', 'off', true), set_config('enable_hashjoin', 'off', true),
                set_config('enable_mergejoin', 'off', true)",
    )
    .bind(LOCK_TIMEOUT_MS)
    .execute(&mut *connection)
    .await?;
    // Before the tokens are checked: a request that was committed gets its answer, even if its token is stale
    // by now.
    if let Some(key) = key
        && let Some(outcome) = idempotency::insert_key(connection, transaction, key).await?
    {
        // The stored answer may not have reached the standbys yet, if the wait of its commit was cancelled.
        sqlx::query("select fencegate.require_durable_commit()")
            .execute(connection)
            .await?;
        return Ok(outcome);
    }
    enter_by_digest(connection, &transaction.tokens).await?;
    let mut written = Vec::new();
    if transaction.record_operations().next().is_some() {
        let (mut records, now) = lock_records(connection, transaction).await?;
        written = transaction.apply(&mut records, now)?;
        write_records(connection, transaction, &records).await?;
    }
    if !definitions.is_empty() {
        rows::enter(connection, transaction).await?;
        for (index, operation) in transaction.row_operations() {
            let result = rows::write(connection, &definitions[&operation.table.name], operation).await;
            written.insert(index, result.map_err(|error| transaction.failed(index, error))?);
        }
        rows::check_constraints(connection).await?;
    }
    if let Some(key) = key {
        idempotency::store_answer(connection, key, &written).await?;
    }
    Ok(TransactionOutcome {
        written,
        is_replayed: false,
    })
}

/// Locks the rows in their order, and reads them and the time. A record that does not exist gets a
/// placeholder row with version 0, which is replaced or deleted before the commit.
async fn lock_records(
    connection: &mut PgConnection,
    transaction: &Transaction,
) -> Result<(BTreeMap<RecordId, RecordState>, i64), StoreError> {
    let ids = transaction.records();
    let (fences, keys): (Vec<_>, Vec<_>) = ids
        .keys()
        .map(|(fence, key)| (fence.as_str(), key.as_str()))
        .unzip();
    sqlx::query(
        "insert into fencegate.record (fence, key, value, content_type, version, token)
         select w.fence, w.key, '', '', 0, 0
           from unnest($1::text[], $2::text[]) with ordinality w(fence, key, n)
          order by w.n
         on conflict (fence, key) do update set version = 0 where false",
    )
    .bind(&fences)
    .bind(&keys)
    .execute(&mut *connection)
    .await?;
    let rows = sqlx::query(
        "select r.version, case when w.needs_value then r.value end as value, r.content_type,
                fencegate.new_version() as now
           from unnest($1::text[], $2::text[], $3::boolean[]) with ordinality w(fence, key, needs_value, n)
           join fencegate.record r on r.fence = w.fence and r.key = w.key
          order by w.n",
    )
    .bind(&fences)
    .bind(&keys)
    .bind(ids.values().copied().collect::<Vec<_>>())
    .fetch_all(connection)
    .await?;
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
    connection: &mut PgConnection,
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
    if !put.is_empty() {
        sqlx::query(
            "update fencegate.record r
                set value = w.value, content_type = w.content_type, version = w.version, token = w.token,
                    updated_at = clock_timestamp()
               from unnest($1::text[], $2::text[], $3::bytea[], $4::text[], $5::bigint[], $6::bigint[])
                    w(fence, key, value, content_type, version, token)
              where r.fence = w.fence and r.key = w.key",
        )
        .bind(put.iter().map(|row| row.0).collect::<Vec<_>>())
        .bind(put.iter().map(|row| row.1).collect::<Vec<_>>())
        .bind(put.iter().map(|row| &row.2.bytes[..]).collect::<Vec<_>>())
        .bind(
            put.iter()
                .map(|row| row.2.content_type.as_str())
                .collect::<Vec<_>>(),
        )
        .bind(put.iter().map(|row| row.3).collect::<Vec<_>>())
        .bind(put.iter().map(|row| row.4).collect::<Vec<_>>())
        .execute(&mut *connection)
        .await?;
    }
    if !deleted.is_empty() {
        let (fences, keys): (Vec<_>, Vec<_>) = deleted.into_iter().unzip();
        sqlx::query(
            "delete from fencegate.record r using unnest($1::text[], $2::text[]) w(fence, key)
              where r.fence = w.fence and r.key = w.key",
        )
        .bind(fences)
        .bind(keys)
        .execute(connection)
        .await?;
    }
    Ok(())
}
