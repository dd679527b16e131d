//! Records and rows in Postgres.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use fencegate::{
    DatabaseError, FenceName, PrimaryPool, RecordKey,
    internal::database::{
        postgres::{self as database, Timestamp},
        schema,
    },
};
use sqlx::{Row, postgres::PgRow};
use tokio::time::Instant;

use super::{RowStore, Store, attempts::Attempts, pending_transaction::PendingTransaction};
pub use crate::rows::citus;
use crate::{
    model::{
        BatchObserver, Function, IdempotencyKey, JsonRow, Limits, Operation, Reader, Record, RecordInfo,
        RowKey, RowPage, RowQuery, Served, ServedFinding, ServedOutline, SessionSettings, StoreError,
        StoreLoad, Table, Transaction, TransactionOutcome, Value, Version,
    },
    records::postgres::RecordBatches,
    rows::{Catalog, ReadRequest, RowBatches, Selection, exhaustion_warning::ExhaustionWarning},
    session::{
        batcher::Batched,
        idempotency::{self, RequestKey},
        runner::Runner,
    },
};

/// How long a health check waits for the pool before it looks for the cause. sqlx would report only a
/// timeout.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(1);

/// The records and the served tables in a Postgres database.
pub struct PostgresStore {
    catalog: Catalog,
    record_batches: RecordBatches,
    row_batches: RowBatches,
    runner: Runner,
    pool: PrimaryPool,
    /// Whether a second connection could be opened beside the first one.
    has_connected_twice: AtomicBool,
    exhaustion_warning: ExhaustionWarning,
}

impl PostgresStore {
    /// Uses this pool, which has to be made by
    /// [`database::connect`]. Does not connect yet.
    ///
    /// Such a pool rolls back a `begin` whose future was dropped half way. A plain pool would keep the
    /// connection inside that transaction, where the next write would be acknowledged and never committed.
    pub fn new(pool: impl Into<PrimaryPool>) -> Self {
        let pool = pool.into().for_current_schema();
        Self {
            catalog: Catalog::new(pool.clone()),
            record_batches: RecordBatches::new(pool.clone()),
            row_batches: RowBatches::default(),
            runner: Runner::new(pool.clone()),
            pool,
            has_connected_twice: AtomicBool::new(false),
            exhaustion_warning: ExhaustionWarning::default(),
        }
    }

    async fn execute(
        &self,
        transaction: &Transaction,
        key: Option<&IdempotencyKey>,
    ) -> Result<TransactionOutcome, StoreError> {
        if let Some(fence) = transaction.fences_without_token().first() {
            return Err(StoreError::TokenMissing((*fence).clone()));
        }
        let deadline = Instant::now() + transaction.limits.timeout;
        let mut _turn = None;
        if key.is_none()
            && let Some(write) = transaction.single_write()
        {
            match self.record_batches.write(write, deadline).await {
                Ok(Batched::Written(written)) => return Ok(written.into()),
                Ok(Batched::Alone(turn)) => _turn = Some(turn),
                Err(error @ StoreError::Condition { .. }) => return Err(transaction.failed(0, error)),
                Err(error) => return Err(error),
            }
        }
        // Boxed, because otherwise every write of a record would allocate memory for it.
        Box::pin(self.execute_on_session(transaction, key, deadline)).await
    }

    /// Executes a transaction on a session of the runner. The write of one row may join a batch there.
    async fn execute_on_session(
        &self,
        transaction: &Transaction,
        key: Option<&IdempotencyKey>,
        deadline: Instant,
    ) -> Result<TransactionOutcome, StoreError> {
        let served = transaction.operations.iter().filter_map(Operation::served);
        let mut attempts =
            Attempts::admit(&self.catalog, self.runner.sessions(), served.collect(), deadline)?;
        let key = key.map(|key| RequestKey::new(key, transaction));
        let mut definitions = attempts.definitions().await?;
        let batched = self
            .row_batches
            .write(&self.runner, &definitions, transaction, key.as_ref(), deadline);
        let mut lent = match batched.await? {
            Batched::Written(written) => return Ok(written.into()),
            Batched::Alone(lent) => lent,
        };
        let fence = transaction
            .operations
            .first()
            .map_or("", |first| first.fence().as_str());
        loop {
            let mut request = PendingTransaction::new(transaction, key.as_ref(), &definitions);
            let context = definitions.context(fence, request.caller(), deadline);
            let was_batched = lent.is_some();
            let error = match Box::pin(self.runner.run(&mut request, &context, lent.take())).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            if was_batched {
                self.row_batches.note_failure(fence, &error);
            }
            Box::pin(attempts.pause_after(error, &definitions, context.caller.is_none())).await?;
            drop((request, context));
            definitions = attempts.definitions().await?;
        }
    }

    async fn select<S: Selection>(
        &self,
        table: &Table,
        reader: Reader<'_>,
        selection: &S,
        limits: Limits,
    ) -> Result<S::Rows, StoreError> {
        let deadline = Instant::now() + limits.timeout;
        let served = vec![Served::Table(table)];
        let mut attempts = Attempts::admit(&self.catalog, self.runner.sessions(), served, deadline)?;
        loop {
            let definitions = attempts.definitions().await?;
            let mut request = ReadRequest {
                definitions: &definitions,
                table,
                reader,
                selection,
                max_length: limits.max_length,
            };
            let context = definitions.context(reader.fence.as_str(), request.caller(), deadline);
            match self.runner.run(&mut request, &context, None).await {
                Ok(rows) => return Ok(rows),
                Err(error) => {
                    Box::pin(attempts.pause_after(error, &definitions, context.caller.is_none())).await?
                }
            }
        }
    }
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe())
    }
}

#[async_trait]
impl Store for PostgresStore {
    fn describe(&self) -> String {
        let options = self.pool.connect_options();
        let database = options.get_database().unwrap_or("the default database");
        format!(
            "postgres {database} at {}:{}",
            options.get_host(),
            options.get_port()
        )
    }

    async fn migrate(&self) -> Result<(), StoreError> {
        Ok(fencegate::migrate(&self.pool).await?)
    }

    async fn check(&self) -> Result<(), StoreError> {
        let problem = async {
            tokio::time::sleep(DIAGNOSIS_DELAY).await;
            match self.pool.problem().await {
                Some(problem) => problem,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            checked = schema::check_migrated(&self.pool) => checked?,
            problem = problem => return Err(problem.into()),
        }
        // Open a second connection once. A pooler that leaks prepared statements between clients cannot be
        // detected with the first connection alone.
        if !self.has_connected_twice.load(Ordering::Relaxed) {
            if let Some(problem) = self.pool.problem().await {
                return Err(problem.into());
            }
            self.has_connected_twice.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn records(
        &self,
        fence: &FenceName,
        prefix: &str,
        after: &str,
        limit: u32,
    ) -> Result<Vec<RecordInfo>, StoreError> {
        // No text ends the prefix's range in every encoding. So the limit ends the scan, and the filter
        // comes after it.
        let rows = database::rows(&self.pool, || {
            sqlx::query(
                "select * from (
                     select key, version, content_type, octet_length(value) as length, updated_at
                       from fencegate.record where fence = $1 and key >= $2 and key > $3
                      order by key limit $4) page
                  where starts_with(key, $2) order by key",
            )
            .bind(fence.as_str())
            .bind(prefix)
            .bind(after)
            .bind(i64::from(limit))
        });
        rows.await?.iter().map(read_record_info).collect()
    }

    async fn read(&self, fence: &FenceName, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        let row = database::optional(&self.pool, || {
            sqlx::query(
                "select value, content_type, version, updated_at
                   from fencegate.record where fence = $1 and key = $2",
            )
            .bind(fence.as_str())
            .bind(key.as_str())
        })
        .await?;
        row.map(|row| {
            Ok(Record {
                value: Value {
                    bytes: row.try_get("value")?,
                    content_type: row.try_get("content_type")?,
                },
                version: Version(row.try_get("version")?),
                updated_at: row.try_get::<Timestamp, _>("updated_at")?.0,
            })
        })
        .transpose()
    }

    async fn transact(
        &self,
        transaction: &Transaction,
        key: Option<&IdempotencyKey>,
    ) -> Result<TransactionOutcome, StoreError> {
        let result = self.execute(transaction, key).await;
        if let Err(error) = &result {
            self.exhaustion_warning.check(transaction, error);
        }
        citus::explain(&self.pool, result).await
    }

    async fn delete_expired_keys(&self) -> Result<u64, StoreError> {
        idempotency::delete_expired(&self.pool).await
    }

    fn has_batches(&self) -> bool {
        true
    }

    fn load(&self) -> StoreLoad {
        let (open, idle) = (self.pool.size() as usize, self.pool.num_idle());
        StoreLoad {
            queued_writes: self.record_batches.batcher.queued_writes()
                + self.row_batches.batcher.queued_writes(),
            busy_connections: open.saturating_sub(idle),
            idle_connections: idle,
        }
    }

    fn observe_batches(&self, observer: BatchObserver) {
        self.row_batches.batcher.observe(observer.clone());
        self.record_batches.batcher.observe(observer);
    }
}

#[async_trait]
impl RowStore for PostgresStore {
    fn set_session_settings(&self, settings: SessionSettings) {
        self.catalog.set_session_settings(settings);
    }

    async fn check_served(
        &self,
        tables: &[Arc<Table>],
        functions: &[Arc<Function>],
    ) -> Result<Vec<ServedFinding>, StoreError> {
        self.catalog.check(tables, functions).await
    }

    async fn outline(&self, served: Served<'_>) -> Result<ServedOutline, StoreError> {
        self.catalog.outline(served).await
    }

    async fn read_row(
        &self,
        table: &Table,
        reader: Reader<'_>,
        key: &RowKey,
        limits: Limits,
    ) -> Result<Option<JsonRow>, StoreError> {
        let result = self.select(table, reader, key, limits).await;
        citus::explain(&self.pool, result).await
    }

    async fn list_rows(
        &self,
        table: &Table,
        reader: Reader<'_>,
        query: &RowQuery,
        limits: Limits,
    ) -> Result<RowPage, StoreError> {
        let result = self.select(table, reader, query, limits).await;
        citus::explain(&self.pool, result).await
    }
}

fn read_record_info(row: &PgRow) -> Result<RecordInfo, StoreError> {
    let key: String = row.try_get("key")?;
    Ok(RecordInfo {
        key: key
            .parse()
            .map_err(|_| DatabaseError::Corrupt("a malformed record key".into()))?,
        version: Version(row.try_get("version")?),
        content_type: row.try_get("content_type")?,
        length: u64::from(row.try_get::<i32, _>("length")?.unsigned_abs()),
        updated_at: row.try_get::<Timestamp, _>("updated_at")?.0,
    })
}
