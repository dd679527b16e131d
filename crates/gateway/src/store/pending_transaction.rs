//! The transaction that applies the writes of one request atomically.
//!
//! The claim of the idempotency key comes first, then the records, then the rows and calls in the order
//! of their operations. The fences are entered before any operation writes, usually in the same statement.

use async_trait::async_trait;
use fencegate::{
    DatabaseError, Error, PrimaryPool, RefusalReason,
    internal::{
        database::postgres as database,
        fence::postgres::{refusal, refusal_query},
    },
};

use crate::{
    model::{Operation, RowError, StoreError, Transaction, TransactionOutcome, WriteResult},
    records::postgres as records,
    rows::{self, Definitions, PreparedBulk, RowWriter},
    session::{
        caller::Caller,
        idempotency::RequestKey,
        request_session::RequestSession,
        runner::Request,
        statement::{Parameters, classify_own},
    },
};

pub(super) struct PendingTransaction<'a> {
    transaction: &'a Transaction,
    key: Option<&'a RequestKey<'a>>,
    definitions: &'a Definitions,
    is_plain: bool,
    /// The encoded rows of a bulk write. An encoding error is reported only after the idempotency key and the
    /// token are checked, because a replayed response or a refusal takes precedence.
    bulk: Option<Result<PreparedBulk<'a>, StoreError>>,
}

#[async_trait]
impl Request for PendingTransaction<'_> {
    type Output = TransactionOutcome;

    const WRITES: bool = true;

    async fn prepare(&mut self) {
        if let [Operation::Bulk(operation)] = &self.transaction.operations[..] {
            self.bulk =
                Some(PreparedBulk::new(self.definitions, operation, self.transaction.returns_rows).await);
        }
    }

    async fn attempt(&mut self, session: &mut RequestSession) -> Result<TransactionOutcome, StoreError> {
        self.transaction.require_result_memory()?;
        let error = match self.execute(session).await {
            Ok(outcome) => return Ok(outcome),
            Err(error) if error.is_outcome_unknown() => return Err(error),
            Err(error) => error,
        };
        // If an earlier request with this idempotency key has committed, replay its response, even if the
        // token is stale or the rows have changed by now.
        if let Some(key) = &self.key {
            if !session.is_usable() {
                return Err(match error.cause() {
                    StoreError::Row(_) => DatabaseError::Unavailable("the connection broke".into()).into(),
                    _ => error,
                });
            }
            if let Some(outcome) = Box::pin(key.replay(session)).await? {
                return Ok(outcome);
            }
        }
        // A stale token takes precedence over other errors, because the holder must learn that it has lost
        // its lease. These errors can hide a stale token, so check the tokens separately.
        let may_be_stale = match error.cause() {
            StoreError::Row(RowError::Absent | RowError::Condition { .. }) => false,
            cause => matches!(
                cause,
                StoreError::Row(_) | StoreError::Database(DatabaseError::Conflict(_))
            ),
        };
        if may_be_stale && Box::pin(session.restart()).await {
            for (fence, token) in &self.transaction.tokens {
                Box::pin(session.check_token(fence, token)).await?;
            }
        }
        Err(error)
    }

    async fn refusal_after_takeover(&self, pool: &PrimaryPool) -> Option<StoreError> {
        // A refusal tells the client that nothing was written. Do not report one if an earlier request with
        // the same idempotency key may have committed.
        if let Some(key) = &self.key
            && !key.is_unused(pool).await
        {
            return None;
        }
        for (fence, token) in &self.transaction.tokens {
            // Wait until the takeover has committed, or the old token would still look current. The new
            // holder terminates the writers before its commit, and holds this lock until then.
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
    pub(super) fn new(
        transaction: &'a Transaction,
        key: Option<&'a RequestKey<'a>>,
        definitions: &'a Definitions,
    ) -> Self {
        Self {
            transaction,
            key,
            definitions,
            is_plain: transaction
                .operations
                .iter()
                .all(|operation| definitions.is_plain(operation)),
            bulk: None,
        }
    }

    /// Returns for whom the transaction runs at first, unless it is plain.
    pub(super) fn caller(&self) -> Option<Caller> {
        let mut operations = self.transaction.operations.iter();
        operations.find_map(|operation| self.caller_of(operation))
    }

    async fn execute(&mut self, session: &mut RequestSession) -> Result<TransactionOutcome, StoreError> {
        let transaction = self.transaction;
        let mut bulk = self.bulk.take();
        let has_records = transaction.has_records();
        // Otherwise the statement of the first operation claims the key, and is prepared. A bulk write must
        // claim it before its savepoints.
        let claims_at_begin = has_records || bulk.is_some() || !transaction.has_rows();
        if self.is_single_statement() {
            session.begin_if_needed().await?;
        } else {
            Box::pin(self.begin(session, self.key.filter(|_| claims_at_begin))).await?;
        }
        let mut written = Vec::new();
        if has_records {
            written = Box::pin(records::write(session, transaction)).await?;
            if transaction.has_rows() {
                session.control(records::RESET_SETTINGS).await?;
            }
        }
        let mut rows = RowWriter::new(session, self.definitions, transaction, self.key, claims_at_begin);
        for (index, operation) in transaction.operations.iter().enumerate() {
            if let Some(caller) = self.caller_of(operation) {
                rows.switch_caller(&caller).await?;
            }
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
            if operation.is_call() {
                self.check_result_length(&written)
                    .map_err(|error| transaction.failed(index, error))?;
            }
        }
        if let Some(caller) = self.caller_of_commit() {
            rows.switch_caller(&caller).await?;
        }
        rows.commit(&mut written).await?;
        Ok(TransactionOutcome {
            written,
            is_replayed: false,
        })
    }

    /// Returns for whom an operation runs, if it uses a table or a function, and the request is not plain.
    fn caller_of(&self, operation: &Operation) -> Option<Caller> {
        let served = operation.served().filter(|_| !self.is_plain)?;
        Some(
            self.definitions
                .caller(&self.transaction.client, operation.fence(), served),
        )
    }

    /// Returns for whom the deferred triggers run: the last caller, with the last tenant. Without a tenant,
    /// row security would hide the rows that they have to check.
    fn caller_of_commit(&self) -> Option<Caller> {
        let operations = self.transaction.operations.iter().rev();
        let mut callers = operations.filter_map(|operation| self.caller_of(operation));
        let last = callers.next()?;
        let tenant = last.tenant.or_else(|| callers.find_map(|caller| caller.tenant));
        Some(Caller { tenant, ..last })
    }

    /// The results of all calls share the limit of one response.
    fn check_result_length(&self, written: &[WriteResult]) -> Result<(), StoreError> {
        let max_length = self.transaction.limits.max_length;
        let bodies = written.iter().filter_map(|result| result.body.as_deref());
        if bodies.map(str::len).sum::<usize>() > max_length {
            return Err(RowError::TooLong(max_length).into());
        }
        Ok(())
    }

    /// Returns whether the request can run in autocommit. That requires a single statement that does all its
    /// own checks, and raises an error if one fails.
    fn is_single_statement(&self) -> bool {
        let operations = &self.transaction.operations[..];
        matches!(operations, [Operation::Row(_)]) && self.is_plain && !self.definitions.has_citus()
    }

    /// Begins a transaction, and claims this key in the same round trip.
    async fn begin(
        &self,
        session: &mut RequestSession,
        key: Option<&RequestKey<'_>>,
    ) -> Result<(), StoreError> {
        // The user's tables and functions get the role's default isolation level. Records are protected by
        // row locks, so read committed is enough for them.
        let begin = if self.transaction.has_rows() {
            "begin"
        } else {
            "begin isolation level read committed"
        };
        let claim = key.map(|key| format!("select {}", key.claim(&mut Parameters::literals())));
        let mut statements = Vec::from_iter(claim.as_deref());
        if self.transaction.has_records() {
            statements.push(records::SETTINGS);
        }
        if let [Operation::Bulk(_)] = self.transaction.operations[..] {
            statements.extend(rows::BEGIN_BULK);
        }
        session.begin(begin, &statements).await.map_err(classify_own)
    }
}
