//! Transactions: several operations under several tokens, applied atomically.
//!
//! All stores share this code for records. A store locks and reads the records, [`Transaction::apply`]
//! computes their final state, and the store writes that state. Only a batch in Postgres bypasses
//! it, for a single put or delete without an idempotency key.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use fencegate::client::{Condition, Value, Version};
use fencegate::{FenceName, RecordKey, Token, internal::types::token::TokenDigest};

use super::{
    BulkOperation, Change, FunctionCall, Limits, MergeError, ResultMemory, RowOperation, Served, StoreError,
    Write, WriteResult,
};

/// Several writes that are applied atomically, each under the token of its fence.
#[derive(Debug, Clone, Default)]
pub struct Transaction {
    /// The digest of the writer's token for each fence. All tokens are checked, even those that no operation
    /// uses.
    pub tokens: BTreeMap<FenceName, TokenDigest>,
    /// The full tokens, if an operation writes rows or calls a function. The triggers of protected tables
    /// need more than the digest.
    pub whole_tokens: BTreeMap<FenceName, Token>,
    /// The name of the client, if an operation writes rows or calls a function.
    pub client: String,
    /// The operations, in order. Several may change the same record or row.
    pub operations: Vec<Operation>,
    /// Whether the only operation returns its rows as they are stored.
    pub returns_rows: bool,
    /// Whether the request's path names the fence and the target of its only operation.
    pub has_target_in_path: bool,
    /// The timeout, and the maximum length of the result.
    pub limits: Limits,
    /// The memory budget for results that clients have not read yet. If it is full, a transaction that would
    /// return a result is rejected.
    pub result_memory: Option<Arc<ResultMemory>>,
}

/// One write of a transaction.
#[derive(Debug, Clone)]
pub enum Operation {
    /// The write of a record.
    Record(RecordOperation),
    /// The write of a row.
    Row(RowOperation),
    /// The write of many rows. It has to be the only operation.
    Bulk(BulkOperation),
    /// The call of a function.
    Call(FunctionCall),
    /// Stores the success of the scheduled run that holds this fence.
    Complete(FenceName),
}

impl Operation {
    /// Returns the fence whose token the operation needs.
    pub fn fence(&self) -> &FenceName {
        match self {
            Self::Record(operation) => &operation.fence,
            Self::Row(operation) => &operation.fence,
            Self::Bulk(operation) => &operation.fence,
            Self::Call(call) => &call.fence,
            Self::Complete(fence) => fence,
        }
    }

    /// Returns the table or the function that the operation uses, if any.
    pub fn served(&self) -> Option<Served<'_>> {
        match self {
            Self::Record(_) | Self::Complete(_) => None,
            Self::Row(row) => Some(Served::Table(&row.table)),
            Self::Bulk(bulk) => Some(Served::Table(&bulk.table)),
            Self::Call(call) => Some(Served::Function(&call.function)),
        }
    }

    pub(crate) fn is_call(&self) -> bool {
        matches!(self, Self::Call(_))
    }

    /// Replaces the condition of a record's or a row's write. Does nothing for other operations.
    pub fn set_condition(&mut self, condition: Condition) {
        match self {
            Self::Record(operation) => operation.condition = condition,
            Self::Row(operation) => operation.condition = condition,
            Self::Bulk(_) | Self::Call(_) | Self::Complete(_) => {}
        }
    }
}

/// One write of a record.
#[derive(Debug, Clone)]
pub struct RecordOperation {
    /// The fence of the record.
    pub fence: FenceName,
    /// The record's key.
    pub key: RecordKey,
    /// What to do to the record.
    pub change: Change,
    /// The condition, checked after the operations before this one.
    pub condition: Condition,
}

impl From<Write> for Transaction {
    fn from(write: Write) -> Self {
        Self {
            tokens: [(write.fence.clone(), write.token)].into(),
            operations: vec![Operation::Record(RecordOperation {
                fence: write.fence,
                key: write.key,
                change: write.change,
                condition: write.condition,
            })],
            ..Self::default()
        }
    }
}

/// Primary key of a record.
pub type RecordId = (FenceName, RecordKey);

/// State of a record, before or after a transaction.
#[derive(Debug, Default, Clone)]
pub struct RecordState {
    /// `None` if there is no record.
    pub version: Option<Version>,
    /// The value. Before a transaction, the store reads it only if [`Transaction::records`] marks it as
    /// needed.
    pub value: Option<Value>,
}

impl Transaction {
    /// Returns the writes of records, each with its index among all operations.
    pub(crate) fn record_operations(&self) -> impl Iterator<Item = (usize, &RecordOperation)> {
        let operations = self.operations.iter().enumerate();
        operations.filter_map(|(index, operation)| match operation {
            Operation::Record(operation) => Some((index, operation)),
            _ => None,
        })
    }

    pub(crate) fn has_records(&self) -> bool {
        self.record_operations().next().is_some()
    }

    /// Returns whether any operation uses one of the user's tables or functions.
    pub(crate) fn has_rows(&self) -> bool {
        let mut operations = self.operations.iter();
        operations.any(|operation| {
            matches!(
                operation,
                Operation::Row(_) | Operation::Bulk(_) | Operation::Call(_)
            )
        })
    }

    /// Returns whether the response contains the user's data: rows, or the result of a function.
    pub(crate) fn has_result(&self) -> bool {
        self.returns_rows || self.operations.iter().any(Operation::is_call)
    }

    /// Fails with [`StoreError::TooManyResults`] if the transaction returns data, and the [`ResultMemory`] is
    /// full.
    pub(crate) fn require_result_memory(&self) -> Result<(), StoreError> {
        if self.has_result() && self.result_memory.as_ref().is_some_and(|memory| memory.is_full()) {
            return Err(StoreError::TooManyResults);
        }
        Ok(())
    }

    /// Wraps an error with the index and the fence of the operation that failed.
    pub(crate) fn failed(&self, index: usize, error: StoreError) -> StoreError {
        StoreError::Operation {
            index,
            fence: self.operations[index].fence().clone(),
            error: Box::new(error),
        }
    }

    /// Returns the records that the transaction writes, in the byte order of fence and key. The flag says
    /// whether the store must read the current value, which a merge patch needs.
    pub fn records(&self) -> BTreeMap<RecordId, bool> {
        let mut records = BTreeMap::new();
        for (_, operation) in self.record_operations() {
            let is_read = records.entry(operation.record_id()).or_insert(false);
            *is_read |= matches!(operation.change, Change::Merge(_));
        }
        records
    }

    /// Applies the writes of records to `records`, and returns the result of each write. `records` must have
    /// the current state of all [`Transaction::records`].
    ///
    /// `now` is the database's time in microseconds since 1970. Versions begin there, or one above the
    /// record's last version.
    ///
    /// # Errors
    /// Returns [`StoreError::Operation`] for the first operation that fails.
    pub fn apply(
        &self,
        records: &mut BTreeMap<RecordId, RecordState>,
        now: i64,
    ) -> Result<Vec<WriteResult>, StoreError> {
        let mut next_version = now;
        self.record_operations()
            .map(|(index, operation)| {
                let state = records.entry(operation.record_id()).or_default();
                operation
                    .apply(state, &mut next_version)
                    .map_err(|error| self.failed(index, error))
            })
            .collect()
    }

    /// Returns the transaction as a [`Write`] if it is a single put or delete of a record, with only that
    /// fence's token. A merge patch does not qualify, because it depends on the stored value.
    pub(crate) fn single_write(&self) -> Option<Write> {
        let [Operation::Record(operation)] = &self.operations[..] else {
            return None;
        };
        if self.tokens.len() > 1 || matches!(operation.change, Change::Merge(_)) {
            return None;
        }
        let token = *self.tokens.get(&operation.fence)?;
        let RecordOperation {
            fence,
            key,
            change,
            condition,
        } = operation.clone();
        Some(Write {
            fence,
            token,
            key,
            change,
            condition,
        })
    }

    /// Returns the fences that an operation uses, but for which the transaction has no token.
    pub fn fences_without_token(&self) -> BTreeSet<&FenceName> {
        let fences = self.operations.iter().map(Operation::fence);
        fences.filter(|fence| !self.tokens.contains_key(*fence)).collect()
    }
}

impl RecordOperation {
    fn record_id(&self) -> RecordId {
        (self.fence.clone(), self.key.clone())
    }

    fn apply(&self, state: &mut RecordState, next_version: &mut i64) -> Result<WriteResult, StoreError> {
        let current = state.version;
        if !self.condition.holds(current) {
            return Err(StoreError::Condition { current });
        }
        let value = match &self.change {
            Change::Put(value) => Some(value.clone()),
            Change::Merge(patch) => match (current, &state.value) {
                (Some(_), Some(value)) => Some(Value {
                    bytes: patch.apply(&value.bytes)?,
                    content_type: value.content_type.clone(),
                }),
                _ => return Err(MergeError::Absent.into()),
            },
            Change::Delete => None,
        };
        // Advance the version for a delete too, so that a later put of the same record does not reuse an old
        // version.
        if let Some(Version(current)) = current {
            *next_version = (*next_version).max(current.saturating_add(1));
        }
        let version = value.is_some().then_some(Version(*next_version));
        *next_version = next_version.saturating_add(1);
        *state = RecordState { version, value };
        Ok(WriteResult::new(version, current.is_some()))
    }
}
