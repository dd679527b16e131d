//! Transactions: several writes to several fences, all or none.

use std::{collections::BTreeMap, fmt};

use base64::{Engine, prelude::BASE64_STANDARD};
use reqwest::Method;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::value::to_raw_value;

use super::{Client, ClientError, OperationResult};
use crate::{
    api::{
        bodies::{
            CallOperationKind, CallOperationRequest, CompleteOperationKind, CompleteOperationRequest,
            OperationKind, OperationRequest, RowOperationKind, RowOperationRequest, TransactionResult,
        },
        store_types::{Condition, RowKey, Value},
    },
    types::{
        name::{FenceName, RecordKey},
        token::Token,
    },
};

/// A transaction of up to 128 operations, which may write under several fences. Add a token for each of those
/// fences, and send the transaction with [`Client::transact`].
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

    /// Adds the token of a fence. The gateway checks every token, even if no operation uses its fence.
    pub fn token(mut self, fence: &FenceName, token: &Token) -> Self {
        self.tokens.insert(fence.to_string(), token.expose());
        self
    }

    /// Adds an operation that creates or replaces a record.
    pub fn put(self, fence: &FenceName, key: &RecordKey, value: Value, condition: Condition) -> Self {
        self.operation(OperationKind::Put, fence, key, Some(value), condition)
    }

    /// Adds an operation that deletes a record.
    pub fn delete(self, fence: &FenceName, key: &RecordKey, condition: Condition) -> Self {
        self.operation(OperationKind::Delete, fence, key, None, condition)
    }

    /// Adds an operation that inserts a row. You can parse its [`OperationResult::key`] as a [`RowKey`].
    pub fn insert_row(self, fence: &FenceName, table: &str, columns: &serde_json::Value) -> Self {
        self.row_operation(
            RowOperationKind::Insert,
            (fence, table),
            None,
            Some(columns),
            Condition::Always,
        )
    }

    /// Adds an operation that inserts or replaces a row.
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

    /// Adds an operation that updates the given columns of a row.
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

    /// Adds an operation that deletes a row.
    pub fn delete_row(self, fence: &FenceName, table: &str, key: &RowKey, condition: Condition) -> Self {
        self.row_operation(
            RowOperationKind::Delete,
            (fence, table),
            Some(key),
            None,
            condition,
        )
    }

    /// Adds an operation that calls a function, like [`Client::call`]. [`OperationResult::result`] returns
    /// the function's result.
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

    /// Adds an operation that stores the success of the scheduled run that holds this fence. The success then
    /// commits together with the other writes. See [`Lease::complete`](crate::Lease::complete).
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
    /// Deserializes the result of a function call. Use `()` as `T` if the function returns `void`, or if the
    /// operation is not a call.
    ///
    /// # Errors
    /// Returns serde's error if the result is not a `T`. The transaction has committed all the same.
    pub fn result<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_str(self.result.as_ref().map_or("null", |json| json.0.get()))
    }
}

impl Client {
    /// Executes all operations of a transaction or none of them, and returns their results in the same order.
    ///
    /// If you repeat a transaction with the same idempotency key, it happens only once. The client
    /// [retries](crate::client#retries) only transactions that have a key.
    ///
    /// # Errors
    /// Returns the errors of the operations: see [`Client::put`],
    /// [`TableClient::put`](super::TableClient::put) and [`Client::call`]. If one operation has caused the
    /// error, the problem's `fence` names its fence, and the `detail` names the operation.
    ///
    /// # Cancel safety
    /// If you drop the future, the transaction may still commit. See
    /// [cancel safety](crate::client#cancel-safety).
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
