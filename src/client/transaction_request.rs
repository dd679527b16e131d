//! Transactions: several writes to several fences, all or none.

use std::{collections::BTreeMap, fmt};

use base64::{Engine, prelude::BASE64_STANDARD};
use reqwest::Method;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::value::to_raw_value;

use super::{Client, ClientError, OperationResult};
use crate::{
    http_api::{
        CallOperationKind, CallOperationRequest, CompleteOperationKind, CompleteOperationRequest,
        OperationKind, OperationRequest, RowOperationKind, RowOperationRequest, TransactionResult,
    },
    name::{FenceName, RecordKey},
    store::{Condition, RowKey, Value},
    token::Token,
};

/// Up to 128 writes, each with the token of its fence.
///
/// ```
/// # use fencegate::client::{Condition, TransactionRequest, Value};
/// # fn example(a: fencegate::Token, b: fencegate::Token) -> Result<(), Box<dyn std::error::Error>> {
/// let (stock, orders) = ("stock".parse()?, "orders".parse()?);
/// let order = Value { bytes: b"{\"chairs\":1}".to_vec(), content_type: "application/json".into() };
/// let transaction = TransactionRequest::new()
///     .token(&stock, &a)
///     .token(&orders, &b)
///     .put(&orders, &"17".parse()?, order, Condition::Absent)
///     .delete(&stock, &"chair/4".parse()?, Condition::Present);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default, Serialize)]
pub struct TransactionRequest {
    tokens: BTreeMap<String, String>,
    operations: Vec<RequestedOperation>,
}

#[derive(Clone, Serialize)]
#[serde(untagged)]
enum RequestedOperation {
    Record(OperationRequest),
    Row(RowOperationRequest),
    Call(CallOperationRequest),
    Complete(CompleteOperationRequest),
}

/// Hides tokens and values.
impl fmt::Debug for TransactionRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "TransactionRequest({} tokens, {} operations)",
            self.tokens.len(),
            self.operations.len()
        )
    }
}

impl TransactionRequest {
    /// Returns a transaction without operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the token of a fence.
    pub fn token(mut self, fence: &FenceName, token: &Token) -> Self {
        self.tokens.insert(fence.to_string(), token.expose());
        self
    }

    /// Adds the write of a record.
    pub fn put(self, fence: &FenceName, key: &RecordKey, value: Value, condition: Condition) -> Self {
        self.operation(OperationKind::Put, fence, key, Some(value), condition)
    }

    /// Adds the deletion of a record.
    pub fn delete(self, fence: &FenceName, key: &RecordKey, condition: Condition) -> Self {
        self.operation(OperationKind::Delete, fence, key, None, condition)
    }

    /// Adds the insertion of a row. [`OperationResult::key`] parses as its [`RowKey`].
    pub fn insert_row(self, fence: &FenceName, table: &str, columns: &serde_json::Value) -> Self {
        self.row_operation(
            RowOperationKind::Insert,
            (fence, table),
            None,
            Some(columns),
            Condition::Always,
        )
    }

    /// Adds the insertion or replacement of a row.
    pub fn put_row(
        self,
        fence: &FenceName,
        table: &str,
        key: &RowKey,
        columns: &serde_json::Value,
        condition: Condition,
    ) -> Self {
        self.row_operation(
            RowOperationKind::Put,
            (fence, table),
            Some(key),
            Some(columns),
            condition,
        )
    }

    /// Adds the update of some columns of a row.
    pub fn patch_row(
        self,
        fence: &FenceName,
        table: &str,
        key: &RowKey,
        columns: &serde_json::Value,
        condition: Condition,
    ) -> Self {
        self.row_operation(
            RowOperationKind::Patch,
            (fence, table),
            Some(key),
            Some(columns),
            condition,
        )
    }

    /// Adds the deletion of a row.
    pub fn delete_row(self, fence: &FenceName, table: &str, key: &RowKey, condition: Condition) -> Self {
        self.row_operation(
            RowOperationKind::Delete,
            (fence, table),
            Some(key),
            None,
            condition,
        )
    }

    /// Adds the call of a function, as in [`Client::call`]. [`OperationResult::result`] returns its result.
    pub fn call(mut self, fence: &FenceName, function: &str, arguments: &serde_json::Value) -> Self {
        self.operations
            .push(RequestedOperation::Call(CallOperationRequest {
                op: CallOperationKind::Call,
                fence: fence.to_string(),
                function: function.to_owned(),
                arguments: Some(to_raw_value(arguments).expect("a JSON value is JSON")),
            }));
        self
    }

    /// Stores the success of the scheduled run that holds this fence, if the transaction commits: see
    /// [`Lease::complete`](crate::Lease::complete).
    pub fn complete(mut self, fence: &FenceName) -> Self {
        self.operations
            .push(RequestedOperation::Complete(CompleteOperationRequest {
                op: CompleteOperationKind::Complete,
                fence: fence.to_string(),
            }));
        self
    }

    fn operation(
        mut self,
        op: OperationKind,
        fence: &FenceName,
        key: &RecordKey,
        value: Option<Value>,
        condition: Condition,
    ) -> Self {
        let (if_match, if_none_match) = condition_fields(condition);
        self.operations.push(RequestedOperation::Record(OperationRequest {
            op,
            fence: Some(fence.to_string()),
            key: key.to_string(),
            value: None,
            value_base64: value.as_ref().map(|value| BASE64_STANDARD.encode(&value.bytes)),
            content_type: value.map(|value| value.content_type),
            if_match,
            if_none_match,
        }));
        self
    }

    fn row_operation(
        mut self,
        op: RowOperationKind,
        (fence, table): (&FenceName, &str),
        key: Option<&RowKey>,
        columns: Option<&serde_json::Value>,
        condition: Condition,
    ) -> Self {
        let (if_match, if_none_match) = condition_fields(condition);
        self.operations.push(RequestedOperation::Row(RowOperationRequest {
            op,
            fence: fence.to_string(),
            table: table.to_owned(),
            key: key.map(|key| to_raw_value(key.values()).expect("strings are JSON")),
            value: columns.map(|columns| to_raw_value(columns).expect("a JSON value is JSON")),
            if_match,
            if_none_match,
        }));
        self
    }
}

/// Returns `if_match` and `if_none_match`.
fn condition_fields(condition: Condition) -> (Option<String>, Option<String>) {
    match condition {
        Condition::Always => (None, None),
        Condition::Absent => (None, Some("*".to_owned())),
        Condition::Present => (Some("*".to_owned()), None),
        Condition::Version(version) => (Some(version.to_string()), None),
    }
}

impl OperationResult {
    /// Returns the result of a call. It is `()` if the function returns `void`, and for any other operation.
    ///
    /// # Errors
    /// If the result is not a `T`. The transaction has still committed.
    pub fn result<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_str(self.result.as_ref().map_or("null", |json| json.0.get()))
    }
}

impl Client {
    /// Executes all operations of a transaction, or none. One that is repeated with the same idempotency key
    /// happens once, and the client then repeats it by itself.
    ///
    /// # Errors
    /// As [`Client::put`]; the problem details name the fence and the operation.
    ///
    /// # Cancel safety
    /// The transaction may or may not happen.
    pub async fn transact(
        &self,
        transaction: &TransactionRequest,
        idempotency_key: Option<&String>,
    ) -> Result<Vec<OperationResult>, ClientError> {
        let request = self.request(Method::POST, "/v1/transactions").json(transaction);
        let answer = self.send_write(request, idempotency_key).await?;
        Ok(answer.json::<TransactionResult>()?.results)
    }
}
