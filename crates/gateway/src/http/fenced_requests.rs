//! Requests with a fencing token: reads and writes.
//!
//! The database checks every token. The gateway adds two steps. For each request with an external lock's
//! number, it exchanges the number for a token. After a restart of the database server, it renews the lease
//! and retries the request, so that writers do not notice the restart.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::http::HeaderName;
use fencegate::{
    Error, FenceName, RefusalReason, Token,
    internal::{
        handler::problem::{ApiError, PENDING_WRITE_ADVICE, types::OUTCOME_UNKNOWN},
        lock::Attempt,
        types::token::TokenDigest,
    },
};
use futures::TryFutureExt;
use tokio::{task::JoinHandle, time::Instant};
use tracing::Instrument;

use super::{
    Gateway,
    auth::{Principal, Right},
    extract::{BodyPermit, FencingToken},
    refused_tokens::TokenUse,
};
use crate::store::{
    Change, Condition, IdempotencyKey, Operation, Resolution, RowChange, StoreError, Transaction,
    TransactionOutcome, WriteResult,
};

/// How long the store may take beyond a write's timeout to cancel it, and to learn its outcome.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(6);

/// The header `Idempotency-Replayed`, if the response is the stored one of an earlier request.
type ReplayedHeader = Option<[(HeaderName, &'static str); 1]>;

/// The writes of one request, which are applied atomically.
pub(super) struct WriteRequest {
    pub(super) client: Principal,
    pub(super) tokens: BTreeMap<FenceName, FencingToken>,
    pub(super) operations: Vec<Operation>,
    /// Whether the operations are those of a transaction, not a single write.
    pub(super) is_transaction: bool,
    /// Alternative preconditions of a single write, such as the entity tags of `If-Match`. One must hold.
    pub(super) conditions: Vec<Condition>,
    pub(super) idempotency_key: Option<String>,
    /// Whether the client gets the rows as they are stored.
    pub(super) returns_rows: bool,
    /// The request body's part of the gateway's memory limit, held until the write has finished.
    pub(super) body: BodyPermit,
}

impl WriteRequest {
    /// A write of a single record or row.
    pub(super) fn single(client: Principal, token: FencingToken, operation: Operation) -> Self {
        Self {
            client,
            tokens: [(operation.fence().clone(), token)].into(),
            operations: vec![operation],
            is_transaction: false,
            conditions: Vec::new(),
            idempotency_key: None,
            returns_rows: false,
            body: None,
        }
    }

    /// Returns the kind in metrics and in stored idempotency keys.
    fn kind(&self) -> &'static str {
        match &self.operations[..] {
            [operation] if !self.is_transaction => change_name(operation),
            _ => "transaction",
        }
    }

    /// Returns the path in stored idempotency keys.
    fn path(&self) -> Vec<&str> {
        match &self.operations[..] {
            [Operation::Record(record)] if !self.is_transaction => {
                vec!["records", record.fence.as_str(), record.key.as_str()]
            }
            [Operation::Row(row)] if !self.is_transaction => {
                let key = row.change.key().into_iter().flat_map(|key| key.values());
                let table = ["tables", row.fence.as_str(), &row.table.name];
                table.into_iter().chain(key.map(String::as_str)).collect()
            }
            [Operation::Bulk(bulk)] => vec!["tables", bulk.fence.as_str(), &bulk.table.name],
            [Operation::Call(call)] if !self.is_transaction => {
                vec!["functions", call.fence.as_str(), &call.function.name]
            }
            _ => vec!["transactions"],
        }
    }
}

/// The results of a [`WriteRequest`].
pub(super) struct WriteOutcome {
    /// One for each operation.
    pub(super) results: Vec<(Operation, WriteResult)>,
    is_replayed: bool,
}

impl WriteOutcome {
    pub(super) fn replayed_header(&self) -> ReplayedHeader {
        let header = HeaderName::from_static("idempotency-replayed");
        self.is_replayed.then_some([(header, "true")])
    }

    /// Returns the replay header, the operation and the result of a request with one operation.
    pub(super) fn into_single(mut self) -> Result<(ReplayedHeader, Operation, WriteResult), ApiError> {
        let (operation, written) = self
            .results
            .pop()
            .ok_or_else(|| ApiError::internal("the write has no result"))?;
        Ok((self.replayed_header(), operation, written))
    }
}

impl Gateway {
    /// Checks that a token is the current one. A read after it sees all writes of older holders.
    pub(super) async fn check_token(
        &self,
        client: &Principal,
        fence: &FenceName,
        token: &FencingToken,
        token_use: TokenUse<'_>,
    ) -> Result<Token, ApiError> {
        let exchanged = self.resolve_token(client, fence, token, token_use).await?;
        let digest = exchanged.digest();
        let fences = self.locks.fences();
        let mut checked = self.read(fences.check(fence, &digest)).await;
        if let Err(Error::Refused(refusal)) = &checked
            && refusal.reason == RefusalReason::NotRenewed
        {
            self.renew_leases(client, [(fence, token)]).await?;
            checked = self.read(fences.check(fence, &digest)).await;
        }
        match checked {
            Ok(()) => Ok(exchanged),
            Err(error) => Err(self.token_error(client, error, Some(&digest), token_use).await),
        }
    }

    /// Runs a read of rows, which checks the token itself.
    pub(super) async fn read_rows<T, F>(
        &self,
        client: &Principal,
        fence: &FenceName,
        token: Option<FencingToken>,
        read: impl Fn(Option<TokenDigest>) -> F,
    ) -> Result<T, ApiError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let digest = match &token {
            Some(token) => Some(
                self.resolve_token(client, fence, token, TokenUse::Read)
                    .await?
                    .digest(),
            ),
            None => None,
        };
        let mut result = self.read_to_completion(read(digest)).await?;
        if let (Err(StoreError::Refused(refusal)), Some(token)) = (&result, &token)
            && refusal.reason == RefusalReason::NotRenewed
        {
            self.renew_leases(client, [(fence, token)]).await?;
            result = self.read_to_completion(read(digest)).await?;
        }
        match result {
            Err(StoreError::Refused(refusal)) => {
                let error = Error::Refused(refusal);
                Err(self
                    .token_error(client, error, digest.as_ref(), TokenUse::Read)
                    .await)
            }
            Err(StoreError::TimedOut) => Err(ApiError::timed_out("--read-timeout")),
            result => Ok(result?),
        }
    }

    /// Runs a read of rows in a task that outlives a disconnect of the client. Postgres would keep running
    /// the statement, so it must keep counting against the store's connection limit. The store enforces the
    /// timeout.
    fn read_to_completion<T: Send + 'static>(
        &self,
        read: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, ApiError>> {
        self.tasks
            .spawn(read.in_current_span())
            .map_err(ApiError::internal)
    }

    /// Returns a lease's token as it is. For the number of an external lock, checks that the lock is still
    /// held, and returns the token that the database knows.
    pub(super) async fn resolve_token(
        &self,
        client: &Principal,
        fence: &FenceName,
        token: &FencingToken,
        token_use: TokenUse<'_>,
    ) -> Result<Token, ApiError> {
        if matches!(token, FencingToken::External(_)) {
            // The exchange can replace the fence's current token, so the right to read is not enough.
            client.require(&[Right::Write], fence)?;
        }
        match self.exchange_token(client, fence, token).await {
            Ok(exchanged) => Ok(exchanged),
            Err(error) => Err(self.token_error(client, error, None, token_use).await),
        }
    }

    /// Executes writes in a task that outlives a disconnect of the client. The store cancels them at their
    /// timeout.
    pub(super) async fn write(self: &Arc<Self>, request: WriteRequest) -> Result<WriteOutcome, ApiError> {
        let gateway = self.clone();
        let task = self
            .tasks
            .spawn(async move { gateway.write_in_current_task(request).await }.in_current_span());
        await_task(
            task,
            self.config.write_timeout + CANCEL_TIMEOUT,
            PENDING_WRITE_ADVICE,
        )
        .await?
    }

    /// Executes writes in the caller's task. If this future is dropped, they may or may not happen.
    pub(super) async fn write_in_current_task(
        &self,
        request: WriteRequest,
    ) -> Result<WriteOutcome, ApiError> {
        let (client, conditions) = (&request.client, &request.conditions);
        let deadline = Instant::now() + self.config.write_timeout;
        let kind = request.kind();
        let keep = self.config.idempotency_keep;
        let key = request.idempotency_key.as_deref();
        let key = key.map(|key| IdempotencyKey::new(client.name(), kind, &request.path(), key, keep));
        let _body_permit = request.body;
        let mut transaction = Transaction {
            operations: request.operations,
            returns_rows: request.returns_rows,
            has_target_in_path: !request.is_transaction,
            result_memory: Some(self.body_memory.results.clone()),
            ..Transaction::default()
        };
        let has_rows = transaction.has_rows();
        if has_rows {
            transaction.client = client.name().to_owned();
        }
        let mut exchange_error = None;
        for (fence, token) in &request.tokens {
            let digest = match (self.exchange_token(client, fence, token).await, token) {
                (Ok(token), _) => {
                    if has_rows {
                        transaction.whole_tokens.insert(fence.clone(), token.clone());
                    }
                    token.digest()
                }
                // A retry with an idempotency key must get its stored response even if the lock is lost. So
                // continue with a hash that no token has: the store either replays the response or refuses
                // the write.
                (Err(error), FencingToken::External(number)) if key.is_some() => {
                    exchange_error = Some(error);
                    TokenDigest {
                        number: *number,
                        hash: [0; 32],
                    }
                }
                (Err(error), _) => {
                    return Err(self
                        .token_error(client, error, None, TokenUse::Write(&transaction.operations))
                        .await);
                }
            };
            transaction.tokens.insert(fence.clone(), digest);
        }
        let mut result = self
            .transact_with_conditions(&mut transaction, conditions, key.as_ref(), deadline)
            .await;
        let mut renewal = Ok(());
        if let Err(StoreError::Refused(refusal)) = &result
            && refusal.reason == RefusalReason::NotRenewed
        {
            renewal = self.renew_leases(client, &request.tokens).await;
            if renewal.is_ok() {
                result = self
                    .transact_with_conditions(&mut transaction, conditions, key.as_ref(), deadline)
                    .await;
            }
        }
        self.telemetry.write_ended(client, kind, &transaction, &result);
        let outcome = match result {
            Ok(outcome) => outcome,
            Err(StoreError::Refused(refusal)) => {
                let token = transaction.tokens.get(&refusal.fence);
                let error = Error::Refused(refusal);
                let refused = self
                    .token_error(client, error, token, TokenUse::Write(&transaction.operations))
                    .await;
                renewal?;
                return Err(exchange_error.map_or(refused, ApiError::of_lease));
            }
            Err(StoreError::Operation { error, .. }) if !request.is_transaction => {
                return Err(write_error(client, *error));
            }
            Err(error) => return Err(write_error(client, error)),
        };
        Ok(WriteOutcome {
            results: transaction.operations.into_iter().zip(outcome.written).collect(),
            is_replayed: outcome.is_replayed,
        })
    }

    /// Executes the transaction. A single write with alternative preconditions is tried with each in turn,
    /// until one holds.
    async fn transact_with_conditions(
        &self,
        transaction: &mut Transaction,
        conditions: &[Condition],
        key: Option<&IdempotencyKey>,
        deadline: Instant,
    ) -> Result<TransactionOutcome, StoreError> {
        let mut conditions = conditions.iter();
        loop {
            if let (Some(condition), [operation]) = (conditions.next(), &mut transaction.operations[..]) {
                operation.set_condition(*condition);
            }
            transaction.limits = self
                .config
                .row_limits(deadline.saturating_duration_since(Instant::now()));
            let result = self.store.transact(transaction, key).await;
            let should_try_next = match &result {
                // The condition is part of the idempotency key's fingerprint, so the stored response may
                // belong to a later condition.
                Err(StoreError::KeyReused) => true,
                Err(error) => error.is_unmet_condition(),
                Ok(_) => false,
            };
            if !should_try_next || conditions.len() == 0 {
                return result;
            }
        }
    }

    /// Returns the token that the database knows. The number of an external lock has to be exchanged for
    /// every request.
    async fn exchange_token(
        &self,
        client: &Principal,
        fence: &FenceName,
        token: &FencingToken,
    ) -> Result<Token, Error> {
        let number = match token {
            FencingToken::Lease(token) => return Ok(token.clone()),
            FencingToken::External(number) => *number,
        };
        let exchange = self
            .locks
            .take_external(fence, number, client.name(), self.lock_request_timeout());
        Box::pin(self.lock_request(exchange)).await
    }

    /// Renews the leases of a request.
    ///
    /// Fails only if a lease is lost. After any other error, the caller's retry is refused again with
    /// [`RefusalReason::NotRenewed`], which tells the client to renew.
    async fn renew_leases<'a>(
        &self,
        client: &Principal,
        tokens: impl IntoIterator<Item = (&'a FenceName, &'a FencingToken)>,
    ) -> Result<(), ApiError> {
        for (fence, token) in tokens {
            if let FencingToken::Lease(token) = token {
                let attempt = Attempt::exempt(self.lock_request_timeout());
                let renewal = self.locks.renew_after_restart(fence, token, &attempt);
                let renewal = Box::pin(self.lock_request(renewal)).await;
                let is_lost = renewal.as_ref().is_err_and(Error::is_lost);
                if !is_lost && let Err(error) = &renewal {
                    tracing::debug!(
                        %fence, %error, "lease not renewed after a restart of the database server"
                    );
                }
                match self.renewal_ended(client, fence, token, renewal).await {
                    Err(error) if is_lost => return Err(error.fence(fence)),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Runs a future to its end, even if the client disconnects. After
    /// [`Config::write_timeout`](super::Config) the client is told that the outcome is unknown,
    /// with this advice.
    ///
    /// This is not an `async fn`: spawning `work` at once keeps it out of the handler's future, which axum
    /// copies.
    pub(super) fn run_to_completion<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
        advice: &'static str,
    ) -> impl Future<Output = Result<T, ApiError>> {
        await_task(
            self.tasks.spawn(work.in_current_span()),
            self.config.write_timeout,
            advice,
        )
    }
}

async fn await_task<T>(task: JoinHandle<T>, timeout: Duration, advice: &str) -> Result<T, ApiError> {
    match tokio::time::timeout(timeout, task).await {
        Ok(Ok(output)) => Ok(output),
        Ok(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Ok(Err(_)) | Err(_) => Err(ApiError::new(
            OUTCOME_UNKNOWN,
            format!(
                "the database did not answer within {}, and the write may still happen: {advice}",
                humantime::format_duration(timeout)
            ),
        )),
    }
}

/// Returns the name of a change in metrics and events.
pub(super) fn change_name(operation: &Operation) -> &'static str {
    match operation {
        Operation::Record(record) => match record.change {
            Change::Put(_) => "put",
            Change::Merge(_) => "patch",
            Change::Delete => "delete",
        },
        Operation::Row(row) => match row.change {
            RowChange::Insert(_) => "insert",
            RowChange::Put(..) => "put",
            RowChange::Patch(..) => "patch",
            RowChange::Delete(_) => "delete",
        },
        Operation::Bulk(bulk) if bulk.resolution == Some(Resolution::Merge) => "bulk-upsert",
        Operation::Bulk(_) => "bulk-insert",
        Operation::Call(_) => "call",
        Operation::Complete(_) => "complete",
    }
}

/// Converts the error of a write. Only a client that may read all fences learns the names of other fences.
fn write_error(client: &Principal, error: StoreError) -> ApiError {
    let error = ApiError::from(error);
    if client.rights().include_all_fences(Right::Read) {
        error
    } else {
        error.hide_other_fence()
    }
}
