//! [Batches](crate::session::batcher) of writes of single rows that differ only in their values.
//!
//! A batch has the tokens of several tenants. So only plain writes join one, and the statement fails if the
//! table has changed since its definition was read. A batch reports only successes.

mod pacing;
mod statement;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use fencegate::{DatabaseError, FenceName, internal::database::postgres::column};
use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Row, postgres::PgRow};
use tokio::time::Instant;

use self::{pacing::Pacing, statement::BatchedWrite};
use super::{Definitions, classify, failure::malformed_result, returned_row::ReturnedRow};
use crate::{
    model::{Operation, StoreError, Transaction},
    session::{
        batcher::{BatchStatement, Batched, Batcher, QueuedWrite},
        idempotency::RequestKey,
        request_session::RequestSession,
        runner::{LentPermit, Request, RequestContext, Runner},
        session_pool::ConnectionPermit,
    },
};

/// Large values would delay the small writes of other tenants.
const MAX_BATCH_BYTES: usize = 256 * 1024;

/// For how long a fence joins no batch after it has failed. A failed batch is wasted work, so one tenant's
/// stream of conflicts would otherwise cost all others their batches.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct RowBatches {
    pub(crate) batcher: Batcher<RowValues, RowOutcome>,
    pacing: Mutex<Pacing>,
}

/// One write's elements of the statement's arrays.
pub(crate) struct RowValues {
    fence: FenceName,
    values: Vec<Option<String>>,
}

impl RowValues {
    fn bytes(&self) -> usize {
        self.values.iter().flatten().map(String::len).sum()
    }
}

/// What a batch has done with one write.
pub(crate) enum RowOutcome {
    Written(WrittenRow),
    /// The write gets the batch's connection before any other request does, so it keeps its position.
    NotWritten(LentPermit),
    /// The commit may have happened.
    Unknown(StoreError),
}

pub(crate) struct WrittenRow {
    row: ReturnedRow,
    existed: bool,
}

impl RowBatches {
    /// Executes a transaction in a batch, if it is a suitable write of one row, and would have to wait
    /// anyway.
    pub(crate) async fn write(
        &self,
        runner: &Runner,
        definitions: &Definitions,
        transaction: &Transaction,
        key: Option<&RequestKey<'_>>,
        deadline: Instant,
    ) -> Result<Batched<Option<LentPermit>>, StoreError> {
        let [Operation::Row(operation)] = &transaction.operations[..] else {
            return Ok(Batched::Alone(None));
        };
        let table = &operation.table.name;
        if runner.sessions().has_free_connection() && self.pacing.lock().large_batch(table).is_none() {
            return Ok(Batched::Alone(None));
        }
        let Some(BatchedWrite {
            sql,
            values,
            result_key,
        }) = BatchedWrite::new(definitions, transaction, operation, key)
        else {
            return Ok(Batched::Alone(None));
        };
        let statement = RowStatement {
            batches: self,
            runner,
            context: definitions.context(operation.fence.as_str(), None, deadline),
            table,
            sql: &sql,
        };
        let fence = operation.fence.clone();
        match self
            .batcher
            .write(&statement, RowValues { fence, values }, deadline)
            .await?
        {
            RowOutcome::Written(WrittenRow { row, existed }) => Ok(Batched::Written(row.into_result(
                &operation.change,
                result_key,
                existed,
            ))),
            RowOutcome::NotWritten(permit) => Ok(Batched::Alone(Some(permit))),
            RowOutcome::Unknown(error) => Err(error),
        }
    }

    /// Notes the error of a write that has run alone. A value that Postgres rejects fails a whole batch.
    pub(crate) fn note_failure(&self, fence: &str, error: &StoreError) {
        if matches!(error.cause(), StoreError::Row(error) if error.violation().is_some()) {
            self.batcher.pause(fence, PAUSE_AFTER_FAILURE);
        }
    }
}

/// The statement of a write, which also runs the batch if that write gets a connection first.
struct RowStatement<'a> {
    batches: &'a RowBatches,
    runner: &'a Runner,
    context: RequestContext<'a>,
    table: &'a str,
    sql: &'a str,
}

#[async_trait]
impl BatchStatement for RowStatement<'_> {
    type Write = RowValues;
    type Outcome = RowOutcome;
    type Connection = ConnectionPermit;

    fn key(&self) -> &str {
        self.sql
    }

    async fn connection(&self) -> ConnectionPermit {
        let batch_ahead = self.batches.pacing.lock().large_batch(self.table);
        if let Some(batch) = batch_ahead {
            batch.wait(self.batches.batcher.queued_writes_of(self.sql)).await;
        }
        self.runner.connection(&self.context).await
    }

    fn filter(&self, permit: &ConnectionPermit) -> impl FnMut(&RowValues) -> bool {
        let RowBatches { batcher, pacing } = self.batches;
        let own_fence = self.context.fence;
        let max_writes = if batcher.is_paused(own_fence) {
            1
        } else {
            pacing.lock().max_writes(self.sql)
        };
        // A reserved connection is meant to get its fence past the slow writes of others.
        let takes_others = !permit.is_reserved();
        let (mut writes, mut bytes) = (0, 0);
        move |write| {
            let fence = write.fence.as_str();
            let joins = writes == 0
                || writes < max_writes
                    && bytes + write.bytes() <= MAX_BATCH_BYTES
                    && (fence == own_fence || takes_others && !batcher.is_paused(fence));
            if joins {
                writes += 1;
                bytes += write.bytes();
            }
            joins
        }
    }

    async fn run(&self, permit: ConnectionPermit, writes: Vec<QueuedWrite<RowValues, RowOutcome>>) {
        // The statement of a single write is faster than a batch of one.
        let mut result = match writes.len() {
            1 => Ok(Vec::new()),
            _ => Box::pin(self.execute(&permit, &writes)).await,
        };
        let permit = Arc::new(permit.into());
        for (index, write) in writes.into_iter().enumerate() {
            let outcome = match &mut result {
                Ok(rows) => rows
                    .get_mut(index)
                    .and_then(Option::take)
                    .map(RowOutcome::Written),
                Err(error) => unknown_outcome(error).map(RowOutcome::Unknown),
            };
            write.respond(outcome.unwrap_or_else(|| RowOutcome::NotWritten(Arc::clone(&permit))));
        }
    }
}

impl RowStatement<'_> {
    async fn execute(
        &self,
        permit: &ConnectionPermit,
        writes: &[QueuedWrite<RowValues, RowOutcome>],
    ) -> Result<Vec<Option<WrittenRow>>, StoreError> {
        let RowBatches { batcher, pacing } = self.batches;
        // After the earliest deadline, the other writes run alone, and have the rest of their own time.
        let deadline = writes
            .iter()
            .map(|write| write.deadline)
            .fold(self.context.deadline, Instant::min);
        let context = RequestContext {
            deadline,
            ..self.context.clone()
        };
        let mut batch = RowBatch {
            sql: self.sql,
            writes: column(writes, |queued| &queued.write),
        };
        let started = Instant::now();
        let _running = pacing.lock().begin_batch(self.table, writes.len());
        let result = batcher
            .measure(writes.len(), self.runner.run_with(&mut batch, &context, permit))
            .await;
        pacing.lock().record(self.sql, writes.len(), started.elapsed());
        // Nothing shows which write has waited for the lock.
        if matches!(result, Err(StoreError::Locked)) {
            for write in batch.writes {
                batcher.pause(write.fence.as_str(), PAUSE_AFTER_FAILURE);
            }
        }
        result
    }
}

/// Returns the error of each write, if its batch may have committed. Any other error of a batch may quote
/// another tenant's values.
fn unknown_outcome(error: &StoreError) -> Option<StoreError> {
    match error.cause() {
        StoreError::Unconfirmed(cause) => Some(StoreError::Unconfirmed(cause.clone())),
        StoreError::Database(error @ DatabaseError::OutcomeUnknown(_)) => Some(error.clone().into()),
        _ => None,
    }
}

struct RowBatch<'a> {
    sql: &'a str,
    writes: Vec<&'a RowValues>,
}

#[async_trait]
impl Request for RowBatch<'_> {
    type Output = Vec<Option<WrittenRow>>;

    const WRITES: bool = true;

    async fn attempt(&mut self, session: &mut RequestSession) -> Result<Self::Output, StoreError> {
        let mut query = sqlx::query(AssertSqlSafe(self.sql));
        for index in 0..self.writes[0].values.len() {
            query = query.bind(column(&self.writes, |write| write.values[index].as_deref()));
        }
        session.begin_if_needed().await?;
        let returned = session.write(query).await.map_err(classify)?;
        session.commit().await.map_err(classify)?;
        let mut rows = column(&self.writes, |_| None);
        for row in &returned {
            read_row(row, &mut rows).ok_or_else(malformed_result)?;
        }
        Ok(rows)
    }
}

/// Stores a row of the result under the index of its write. Returns `None` if the row is malformed.
fn read_row(returned: &PgRow, rows: &mut [Option<WrittenRow>]) -> Option<()> {
    if let Some(row) = ReturnedRow::parse(returned)? {
        let number = usize::try_from(returned.try_get::<i32, _>("n").ok()?).ok()?;
        let existed = returned.try_get("existed").ok()?;
        *rows.get_mut(number.checked_sub(1)?)? = Some(WrittenRow { row, existed });
    }
    Some(())
}
