//! Idempotency keys: a request that is repeated with the same key returns the first answer, and writes
//! nothing.
//!
//! The key is recorded in the transaction of its write. Of two requests that run at once, the second one
//! gets the answer of the first, or `StoreError::KeyInFlight` if that takes too long. Refusals are not
//! recorded, because they change nothing.

use std::time::Duration;

use fencegate::DatabaseError;
use fencegate::client::{Condition, Version};
use sha2::{Digest, Sha256};

use super::{
    BulkOperation, Change, FunctionCall, Members, Operation, RecordOperation, Resolution, RowChange,
    RowOperation, StoreError, Transaction, WriteResult,
};

/// The idempotency key of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyKey {
    scope: [u8; 32],
    /// How long the answer is stored.
    pub ttl: Duration,
}

/// The answer to a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionOutcome {
    /// The result of each operation.
    pub written: Vec<WriteResult>,
    /// Whether this is the stored answer to an earlier request with the same key.
    pub is_replayed: bool,
}

impl From<WriteResult> for TransactionOutcome {
    fn from(written: WriteResult) -> Self {
        Self {
            written: vec![written],
            is_replayed: false,
        }
    }
}

impl IdempotencyKey {
    /// Creates the key that a client sent with a write of this kind. `path` names the target of the write,
    /// such as a fence and a record. Only a hash of the client, kind, path and key is stored.
    pub fn new(client: &str, kind: &str, path: &[&str], key: &str, ttl: Duration) -> Self {
        let mut hash = Sha256::new();
        for part in [client, kind, key].iter().chain(path) {
            add_part(&mut hash, part.as_bytes());
        }
        Self {
            scope: hash.finalize().into(),
            ttl,
        }
    }

    /// SHA-256 of client, kind, path and key.
    pub(crate) fn scope(&self) -> &[u8] {
        &self.scope
    }
}

impl Transaction {
    /// SHA-256 of the operations. Tokens are left out: a client that acquired the fence again repeats the
    /// same request under a new token.
    pub fn fingerprint(&self) -> [u8; 32] {
        let mut hash = Sha256::new();
        for operation in &self.operations {
            match operation {
                Operation::Record(operation) => operation.add_to(&mut hash),
                Operation::Row(operation) => operation.add_to(&mut hash),
                // For a bulk write, and for a call named in the path, the key's scope has the target.
                Operation::Bulk(operation) => operation.add_to(&mut hash),
                Operation::Call(call) if self.has_target_in_path => {
                    call.arguments.members().add_to(&mut hash)
                }
                Operation::Call(call) => call.add_to(&mut hash),
                Operation::Complete(fence) => {
                    // No write of a record or a row begins with an empty part, because that is its fence.
                    for part in ["", "complete", fence.as_str()] {
                        add_part(&mut hash, part.as_bytes());
                    }
                }
            }
        }
        if self.returns_rows {
            add_part(&mut hash, b"return");
        }
        hash.finalize().into()
    }
}

impl RecordOperation {
    fn add_to(&self, hash: &mut Sha256) {
        add_part(hash, self.fence.as_str().as_bytes());
        add_part(hash, self.key.as_str().as_bytes());
        match &self.change {
            Change::Put(value) => {
                add_part(hash, b"put");
                add_part(hash, &value.bytes);
                add_part(hash, value.content_type.as_bytes());
            }
            Change::Merge(patch) => {
                add_part(hash, b"merge");
                add_part(hash, patch.text().as_bytes());
            }
            Change::Delete => add_part(hash, b"delete"),
        }
        add_condition(hash, self.condition);
    }
}

impl RowOperation {
    fn add_to(&self, hash: &mut Sha256) {
        add_part(hash, self.fence.as_str().as_bytes());
        // No record has an empty key.
        add_part(hash, b"");
        add_part(hash, self.table.name.as_bytes());
        let change = match &self.change {
            RowChange::Insert(_) => "insert".into(),
            RowChange::Put(key, _) => format!("put {key}"),
            RowChange::Patch(key, _) => format!("patch {key}"),
            RowChange::Delete(key) => format!("delete {key}"),
        };
        add_part(hash, change.as_bytes());
        self.change.members().add_to(hash);
        add_condition(hash, self.condition);
    }
}

impl BulkOperation {
    fn add_to(&self, hash: &mut Sha256) {
        for index in 0..self.rows.count() {
            self.rows.members(index).add_to(hash);
        }
        // The key's scope tells an upsert from an insert, but has no kind for this.
        if self.resolution == Some(Resolution::Ignore) {
            add_part(hash, b"ignore");
        }
        for name in self.on_conflict.iter().flatten() {
            add_part(hash, b"on conflict");
            add_part(hash, name.as_bytes());
        }
    }
}

impl FunctionCall {
    fn add_to(&self, hash: &mut Sha256) {
        for part in ["", "call", self.fence.as_str(), &self.function.name] {
            add_part(hash, part.as_bytes());
        }
        self.arguments.members().add_to(hash);
    }
}

impl Members<'_> {
    fn add_to(&self, hash: &mut Sha256) {
        add_part(hash, &(self.iter().len() as u64).to_be_bytes());
        for (name, value) in self.iter() {
            add_part(hash, name.as_bytes());
            add_part(hash, value.get().as_bytes());
        }
    }
}

fn add_condition(hash: &mut Sha256, condition: Condition) {
    match condition {
        Condition::Always => add_part(hash, b"always"),
        Condition::Absent => add_part(hash, b"absent"),
        Condition::Present => add_part(hash, b"present"),
        Condition::Version(Version(version)) => {
            add_part(hash, b"version");
            add_part(hash, &version.to_be_bytes());
        }
    }
}

/// Adds a part and its length, so that different lists of parts never have the same hash.
fn add_part(hash: &mut Sha256, part: &[u8]) {
    hash.update((part.len() as u64).to_be_bytes());
    hash.update(part);
}

/// Returns the stored answer, if it belongs to the same request.
pub(crate) fn replay(
    transaction: &Transaction,
    fingerprint: &[u8],
    written: Vec<WriteResult>,
) -> Result<TransactionOutcome, StoreError> {
    if fingerprint != transaction.fingerprint() {
        return Err(StoreError::KeyReused);
    }
    if written.len() != transaction.operations.len() {
        return Err(DatabaseError::Corrupt("an answer for another number of operations".into()).into());
    }
    Ok(TransactionOutcome {
        written,
        is_replayed: true,
    })
}
