//! The writes of one request: all of them, or none.
//!
//! The idempotency key comes first, then the records, then the rows in the order of their operations. The
//! first statement that writes also enters the fences.

use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use sqlx::Row;

use super::{
    records,
    request::{
        idempotency,
        request_session::RequestSession,
        runner::{Prepared, Request},
    },
    rows::{self, Definitions, PreparedBulk, RowWriter},
};
use crate::{
    database::{
        DatabaseError,
        postgres::{self as database, PrimaryPool},
    },
    error::{Error, RefusalReason},
    fence::postgres::{refusal, refusal_query},
    name::FenceName,
    store::{
        IdempotencyKey, Operation, RowError, Served, StoreError, Transaction, TransactionOutcome, Version,
        WriteResult,
    },
};

pub(super) struct PendingTransaction<'a> {
    transaction: &'a Transaction,
    key: Option<&'a IdempotencyKey>,
    /// Whether the last attempt has found that no earlier request has used the key.
    has_inserted_key: AtomicBool,
}

#[async_trait]
impl Request for PendingTransaction<'_> {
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

    async fn prepare<'a>(&'a self, definitions: &'a Definitions) -> Prepared<'a> {
        let [Operation::Bulk(operation)] = &self.transaction.operations[..] else {
            return None;
        };
        Some(PreparedBulk::new(definitions, operation, self.transaction.returns_rows).await)
    }

    async fn attempt(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
        bulk: Prepared<'_>,
    ) -> Result<TransactionOutcome, StoreError> {
        let error = match self.execute(session, definitions, bulk).await {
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
        if may_be_stale && self.is_first_request() && session.restart().await {
            for (fence, token) in &self.transaction.tokens {
                for row in session.fetch(refusal_query(fence, token)).await? {
                    refusal(fence, token, &row)?.map_or(Ok(()), Err)?;
                }
            }
        }
        Err(error)
    }

    async fn refusal_after_takeover(&self, pool: &PrimaryPool) -> Option<StoreError> {
        if !self.is_first_request() {
            return None;
        }
        for (fence, token) in &self.transaction.tokens {
            // The new holder terminates the writers first, and keeps this lock until it has committed.
            let takeover = || {
                sqlx::query("select from pg_advisory_xact_lock(fencegate.takeover_lock($1))")
                    .bind(&token.hash[..])
            };
            database::rows(pool, takeover).await.ok()?;
            let row = database::one(pool, || refusal_query(fence, token)).await.ok()?;
            if let Ok(Some(Error::Refused(refusal))) = refusal(fence, token, &row)
                && refusal.reason == RefusalReason::Stale
            {
                return Some(StoreError::Refused(refusal));
            }
        }
        None
    }
}

impl<'a> PendingTransaction<'a> {
    pub(super) fn new(transaction: &'a Transaction, key: Option<&'a IdempotencyKey>) -> Self {
        Self {
            transaction,
            key,
            has_inserted_key: AtomicBool::new(false),
        }
    }

    /// Returns whether a stale token proves that the request has not been committed. An earlier request with the
    /// same key may have been.
    fn is_first_request(&self) -> bool {
        self.key.is_none() || self.has_inserted_key.load(Ordering::Relaxed)
    }

    async fn execute(
        &self,
        session: &mut RequestSession,
        definitions: &Definitions,
        mut bulk: Prepared<'_>,
    ) -> Result<TransactionOutcome, StoreError> {
        let transaction = self.transaction;
        let has_records = transaction.record_operations().next().is_some();
        transaction.require_result_memory()?;
        self.has_inserted_key.store(false, Ordering::Relaxed);
        if self.is_single_statement(definitions) {
            session.begin_if_pooled().await?;
        } else {
            // The role's isolation level is for the user's SQL. Records are locked, and need none.
            let begin = if transaction.has_rows() {
                "begin"
            } else {
                "begin isolation level read committed"
            };
            let for_key = self.key.map(|_| idempotency::SETTINGS);
            let for_records = has_records.then_some(records::SETTINGS);
            let settings: Vec<_> = for_key.into_iter().chain(for_records).collect();
            session.begin(begin, &settings).await?;
        }
        // Before the tokens are checked: a request that was committed gets its answer, even if its token is
        // stale by now.
        if let Some(key) = self.key
            && let Some(outcome) = Box::pin(idempotency::insert_key(session, transaction, key)).await?
        {
            session.commit(&[]).await?;
            return Ok(outcome);
        }
        self.has_inserted_key.store(true, Ordering::Relaxed);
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
                Operation::Bulk(_) => match bulk.take().expect("many rows are a request of their own") {
                    Ok(bulk) => Box::pin(rows.write_bulk(bulk)).await,
                    Err(error) => Err(error),
                },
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
        let mut body = "null::text";
        // If a trigger has deleted the row, the result stays as it was written.
        for reread in rereads {
            versions[reread.index] = format!("coalesce({}, {})", reread.version, versions[reread.index]);
            if let Some(json) = &reread.json {
                body = json;
            }
        }
        let versions = format!("array[{}]::bigint[]", versions.join(", "));
        let mut last = format!("select {versions} as versions, {body} as body");
        if let Some(key) = self.key {
            if let Some(body) = written.first().and_then(|result| result.body.as_deref()) {
                Box::pin(idempotency::store_body(session, key, body)).await?;
            }
            let store = idempotency::store_answer(key, written);
            last = format!("with answer as ({last}), stored as ({store}) table answer");
        }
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
            result.version = version.map(Version);
            result.body = body.take().or(result.body.take());
        }
        Ok(())
    }
}
