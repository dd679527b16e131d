//! Writes of single rows that wait for a connection share one statement and one commit, if they differ only
//! in their values. Postgres spends most of a write's time once for each statement and transaction.
//!
//! There is no worker: the write that gets the next connection takes the others along. Only while a large
//! batch runs do writes wait although a connection is free. A batch reports only successes. Its other writes
//! then run alone, so each error has one source.
//!
//! A batch has the tokens of several tenants. So only a plain table has batches, and the statement fails if
//! the table has changed since its definition was read.

mod queue;
mod statement;

use std::sync::OnceLock;

use async_trait::async_trait;
use fencegate::{DatabaseError, FenceName, SPAN_TARGET, internal::database::postgres::column};
use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Row};
use tokio::time::Instant;
use tracing::Instrument;

use self::{
    queue::{BatchOutcome, MAX_BATCH_BYTES, QueuedRow, RowQueue},
    statement::BatchedWrite,
};
use super::{Definitions, classify, failure::malformed_result, returned_row::ReturnedRow};
use crate::{
    model::{
        BatchObserver, BatchStats, Operation, Served, StoreError, Table, Transaction, TransactionOutcome,
    },
    session::{
        caller::Caller,
        idempotency::RequestKey,
        request_session::RequestSession,
        runner::{Prepared, Request, Runner},
        session_pool::ConnectionPermit,
    },
};

#[derive(Default)]
pub(crate) struct RowBatches {
    queue: Mutex<RowQueue>,
    observer: OnceLock<BatchObserver>,
}

impl RowBatches {
    /// Sets the observer of batches, unless there is one.
    pub(crate) fn observe(&self, observer: BatchObserver) {
        let _ = self.observer.set(observer);
    }

    pub(crate) fn queued_writes(&self) -> usize {
        self.queue.lock().len()
    }

    /// Executes a transaction in a batch if it can, and otherwise as the request `alone`.
    pub(crate) async fn execute(
        &self,
        runner: &Runner,
        transaction: &Transaction,
        key: Option<&RequestKey<'_>>,
        alone: &impl Request<Output = TransactionOutcome>,
    ) -> Result<TransactionOutcome, StoreError> {
        let _admitted = runner.admit()?;
        let deadline = Instant::now() + transaction.limits.timeout;
        let mut permit = None;
        if let [Operation::Row(operation)] = &transaction.operations[..]
            && (!runner.has_free_connection()
                || self.queue.lock().large_batch(&operation.table.name).is_some())
            && transaction.tokens.len() == 1
            && !transaction.returns_rows
            && !self.queue.lock().is_paused(&operation.table.name)
            && let definitions = runner
                .definitions(&[Served::Table(&operation.table)], deadline)
                .await?
            && let Some(write) = BatchedWrite::new(&definitions, transaction, operation, key)
            && queue::bytes(&write.values) <= MAX_BATCH_BYTES
        {
            let (table, sql) = (&*operation.table, &*write.sql);
            let (id, mut receiver) = self.queue.lock().push(sql, write.values, deadline);
            let batch_ahead = self.queue.lock().batch_ahead(&table.name, sql);
            let connection = async {
                if let Some(batch) = batch_ahead {
                    batch.wait().await;
                }
                runner.wait_for_connection(alone, deadline).await
            };
            let outcome = tokio::select! {
                biased;
                outcome = &mut receiver => outcome,
                connection = connection => {
                    match connection {
                        Ok(connection) => {
                            let rows = self.queue.lock().take_batch(&table.name, sql, id);
                            permit = self.lead(runner, connection, &definitions, Batch { table, sql, rows }).await;
                        }
                        Err(error) if self.queue.lock().remove(sql, id).is_some() => return Err(error.into()),
                        // A batch has taken the write, and stops at this deadline, too.
                        Err(_) => {}
                    }
                    receiver.await
                }
            };
            match outcome.map_err(|_| DatabaseError::OutcomeUnknown("the gateway is stopping".into()))? {
                BatchOutcome::Written { row, existed } => {
                    return Ok(TransactionOutcome {
                        written: vec![row.into_result(&operation.change, write.result_key, existed)],
                        is_replayed: false,
                    });
                }
                BatchOutcome::Unknown(error) => return Err(error),
                BatchOutcome::NotWritten if Instant::now() >= deadline => {
                    return Err(DatabaseError::Overloaded.into());
                }
                BatchOutcome::NotWritten => {}
            }
        }
        Box::pin(runner.run_admitted(alone, deadline, permit)).await
    }

    /// Runs a batch, and sends each write its outcome. If the batch has only the caller's write, returns the
    /// permit, with which that write runs alone.
    async fn lead(
        &self,
        runner: &Runner,
        permit: ConnectionPermit,
        definitions: &Definitions,
        mut batch: Batch<'_>,
    ) -> Option<ConnectionPermit> {
        if batch.rows.len() == 1 {
            let _ = batch.rows.remove(0).outcome.send(BatchOutcome::NotWritten);
            return Some(permit);
        }
        // After the earliest deadline, the other writes run alone, and have the rest of their own time.
        let deadline = batch.rows.iter().map(|row| row.deadline).min()?;
        let (writes, started) = (batch.rows.len(), Instant::now());
        let running = self.queue.lock().begin_batch(&batch.table.name, writes);
        let span = tracing::debug_span!(target: SPAN_TARGET, parent: None, "batch", writes);
        let result = Box::pin(runner.attempt(&batch, permit, definitions, deadline))
            .instrument(span)
            .await;
        drop(running);
        if let Some(observer) = self.observer.get() {
            observer.observe(&BatchStats {
                writes,
                duration: started.elapsed(),
            });
        }
        let outcomes =
            result.unwrap_or_else(|error| Vec::from_iter((0..writes).map(|_| after_error(&error))));
        if !outcomes
            .iter()
            .any(|outcome| matches!(outcome, BatchOutcome::Written { .. }))
        {
            self.queue.lock().pause(&batch.table.name);
        }
        for (row, outcome) in batch.rows.into_iter().zip(outcomes) {
            let _ = row.outcome.send(outcome);
        }
        None
    }
}

/// Returns the outcome of each write of a batch that has failed. The error itself may quote another tenant's
/// values.
fn after_error(error: &StoreError) -> BatchOutcome {
    match error.cause() {
        StoreError::Unconfirmed(cause) => BatchOutcome::Unknown(StoreError::Unconfirmed(cause.clone())),
        StoreError::Database(error @ DatabaseError::OutcomeUnknown(_)) => {
            BatchOutcome::Unknown(error.clone().into())
        }
        _ => BatchOutcome::NotWritten,
    }
}

struct Batch<'a> {
    table: &'a Table,
    sql: &'a str,
    rows: Vec<QueuedRow>,
}

#[async_trait]
impl Request for Batch<'_> {
    type Output = Vec<BatchOutcome>;

    const WRITES: bool = true;

    fn fence(&self) -> Option<&FenceName> {
        None
    }

    fn served(&self) -> Vec<Served<'_>> {
        vec![Served::Table(self.table)]
    }

    fn caller(&self, _: &Definitions) -> Option<Caller> {
        None
    }

    async fn attempt(
        &self,
        session: &mut RequestSession,
        _: &Definitions,
        _: Prepared<'_>,
    ) -> Result<Vec<BatchOutcome>, StoreError> {
        let mut query = sqlx::query(AssertSqlSafe(self.sql));
        for index in 0..self.rows[0].values.len() {
            query = query.bind(column(&self.rows, |row| row.values[index].as_deref()));
        }
        session.begin_if_needed().await?;
        let returned = session.write(query).await.map_err(classify)?;
        session.commit(&[]).await.map_err(classify)?;
        let mut outcomes = Vec::from_iter(self.rows.iter().map(|_| BatchOutcome::NotWritten));
        for row in &returned {
            read_outcome(row, &mut outcomes).ok_or_else(malformed_result)?;
        }
        Ok(outcomes)
    }
}

/// Stores the outcome that a row of the result has. Returns `None` if the row is malformed.
fn read_outcome(returned: &sqlx::postgres::PgRow, outcomes: &mut [BatchOutcome]) -> Option<()> {
    if let Some(row) = ReturnedRow::parse(returned)? {
        let number = usize::try_from(returned.try_get::<i32, _>("n").ok()?).ok()?;
        let existed = returned.try_get("existed").ok()?;
        *outcomes.get_mut(number.checked_sub(1)?)? = BatchOutcome::Written { row, existed };
    }
    Some(())
}
