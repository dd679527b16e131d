//! The writes of one request: all of them, or none.
//!
//! The idempotency key comes first, then the records, then the rows in the order of their operations. The
//! first statement that writes also enters the fences.

use async_trait::async_trait;
use sqlx::Row;

use super::{
    idempotency, records,
    rows::{self, Definitions, RowWriter, Served},
    runner::Request,
    session::RequestSession,
    statement::literal,
};
use crate::{
    database::DatabaseError,
    fence::postgres::{refusal, refusal_query},
    name::FenceName,
    store::{
        IdempotencyKey, Operation, RowError, StoreError, Transaction, TransactionOutcome, Version,
        WriteResult,
    },
};

pub(super) struct TransactionRequest<'a> {
    pub(super) transaction: &'a Transaction,
    pub(super) key: Option<&'a IdempotencyKey>,
}

#[async_trait]
impl Request for TransactionRequest<'_> {
    type Output = TransactionOutcome;

    const WRITES: bool = true;

    fn fence(&self) -> Option<&FenceName> {
        self.transaction.operations.first().map(Operation::fence)
    }

    fn served(&self) -> Vec<Served<'_>> {
        let served = self
            .transaction
            .operations
            .iter()
            .filter_map(|operation| match operation {
                Operation::Record(_) | Operation::Complete(_) => None,
                Operation::Row(row) => Some(Served::Table(&row.table)),
                Operation::Bulk(bulk) => Some(Served::Table(&bulk.table)),
                Operation::Call(call) => Some(Served::Function(&call.function)),
            });
        served.collect()
    }

    async fn attempt(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
    ) -> Result<TransactionOutcome, StoreError> {
        let error = match self.execute(session, definitions).await {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        // A holder that has lost its lease has to learn that first, whatever else is wrong with its request.
        let may_be_stale = match error.cause() {
            StoreError::Row(RowError::Absent | RowError::Condition { .. }) => false,
            cause => matches!(
                cause,
                StoreError::Row(_) | StoreError::Database(DatabaseError::Conflict(_))
            ),
        };
        if may_be_stale && session.restart().await {
            for (fence, token) in &self.transaction.tokens {
                for row in session.fetch(refusal_query(fence, token)).await? {
                    refusal(fence, token, &row)?.map_or(Ok(()), Err)?;
                }
            }
        }
        Err(error)
    }
}

impl TransactionRequest<'_> {
    async fn execute(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
    ) -> Result<TransactionOutcome, StoreError> {
        let transaction = self.transaction;
        let has_records = transaction.record_operations().next().is_some();
        match self.is_single_statement(definitions) {
            true => session.begin_if_pooled().await?,
            false => {
                session
                    .begin(if has_records { records::SETTINGS } else { "" })
                    .await?
            }
        }
        // Before the tokens are checked: a request that was committed gets its answer, even if its token is
        // stale by now.
        if let Some(key) = self.key
            && let Some(outcome) = Box::pin(idempotency::insert_key(session, transaction, key)).await?
        {
            session.commit(&[]).await?;
            return Ok(outcome);
        }
        let mut written = Vec::new();
        if has_records {
            written = Box::pin(records::write(session, transaction)).await?;
            if transaction.has_rows() {
                session.control(records::RESET_SETTINGS).await?;
            }
        }
        let mut rows = RowWriter::new(session, definitions, transaction, has_records);
        for (index, operation) in transaction.operations.iter().enumerate() {
            let result = match operation {
                Operation::Record(_) => continue,
                Operation::Row(operation) => rows.write(index, operation).await,
                Operation::Bulk(operation) => Box::pin(rows.write_bulk(operation)).await,
                Operation::Call(call) => Box::pin(rows.call(call)).await,
                Operation::Complete(fence) => Box::pin(rows.complete(fence)).await,
            };
            written.insert(index, result.map_err(|error| transaction.failed(index, error))?);
        }
        let rereads = rows.into_rereads();
        self.commit(session, &mut written, &rereads).await?;
        Ok(TransactionOutcome {
            written,
            is_replayed: false,
        })
    }

    /// Returns whether the request's statement can commit by itself, because it fails unless all is right.
    fn is_single_statement(&self, definitions: &Definitions) -> bool {
        self.key.is_none()
            && matches!(&self.transaction.operations[..], [Operation::Row(row)] if definitions.is_self_contained(&row.table))
    }

    /// Commits. The same round trip reads the rows that triggers may have changed, and stores the answer.
    async fn commit(
        &self,
        session: &mut RequestSession,
        written: &mut [WriteResult],
        rereads: &[rows::Reread],
    ) -> Result<(), StoreError> {
        if self.key.is_none() && rereads.is_empty() {
            session.commit(&[]).await.map_err(rows::classify)?;
            return Ok(());
        }
        let version = |result: &WriteResult| {
            result
                .version
                .map_or("null".into(), |version| version.to_string())
        };
        let mut versions: Vec<String> = written.iter().map(version).collect();
        let mut body = literal(written.first().and_then(|result| result.body.as_deref()));
        // If a trigger has deleted the row, the result stays as it was written.
        for reread in rereads {
            versions[reread.index] = format!("coalesce({}, {})", reread.version, versions[reread.index]);
            if let Some(json) = &reread.json {
                body = format!("coalesce({json}, {body})");
            }
        }
        let versions = format!("array[{}]::bigint[]", versions.join(", "));
        let last = match self.key {
            Some(key) => idempotency::store_answer(key, written, &versions, &body),
            None => format!("select {versions} as versions, {body} as body"),
        };
        let rows = session
            .commit(&[rows::FIRE_DEFERRED_TRIGGERS, &last])
            .await
            .map_err(rows::classify)?;
        // The write is committed, so no error may say that it is not.
        let answer = rows
            .first()
            .and_then(|row| Some((row.try_get("versions").ok()?, row.try_get("body").ok()?)));
        let (versions, mut body): (Vec<Option<i64>>, Option<String>) =
            answer.ok_or_else(|| StoreError::Unconfirmed("its result is malformed".into()))?;
        for (result, version) in written.iter_mut().zip(versions) {
            (result.version, result.body) = (version.map(Version), body.take());
        }
        Ok(())
    }
}
