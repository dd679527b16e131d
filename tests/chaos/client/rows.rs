//! Records that are rows of an ordinary table, over HTTP.

use fencegate::{
    FenceName, Token,
    client::{
        Client as GatewayClient, ClientError, Condition, Row, RowKey, TransactionRequest, WriteOptions,
    },
};
use serde_json::json;

use super::HeldLeases;
use crate::history::{RecordId, RecordValue, RecordWrite};

pub(super) async fn read(
    gateway: &GatewayClient,
    table: &str,
    token: Option<Token>,
    record: &RecordId,
) -> Result<Option<RecordValue>, ClientError> {
    let (fence, key) = locate(record);
    let table = gateway.table(&fence, table);
    let row: Option<Row> = match token {
        Some(token) => table.read_with(&token, &key).await?,
        None => table.read(&key).await?,
    };
    Ok(row.map(|row| {
        let digits = row.columns["value"].as_str().unwrap().trim_start_matches(r"\x");
        serde_json::from_slice(&hex::decode(digits).unwrap()).unwrap()
    }))
}

pub(super) async fn send_writes(
    gateway: GatewayClient,
    table: &str,
    leases: &HeldLeases,
    writes: &[RecordWrite],
    idempotency_key: Option<String>,
) -> Result<(), ClientError> {
    let parts = |write: &RecordWrite| {
        let ((fence, key), token) = (locate(&write.record), leases.token(&write.record.fence));
        let digits = hex::encode(serde_json::to_vec(&write.value).unwrap());
        let columns = json!({"value": format!(r"\x{digits}"), "token": token.number()});
        (fence, key, token, columns)
    };
    if let [write] = writes {
        let (fence, key, token, columns) = parts(write);
        let options = WriteOptions {
            idempotency_key,
            ..WriteOptions::default()
        };
        let table = gateway.table(&fence, table);
        return table.put(&token, &key, &columns, &options).await.map(drop);
    }
    let mut transaction = TransactionRequest::new();
    for (fence, key, token, columns) in writes.iter().map(parts) {
        transaction = transaction.token(&fence, &token);
        transaction = transaction.put_row(&fence, table, &key, &columns, Condition::Always);
    }
    gateway
        .transact(&transaction, idempotency_key.as_ref())
        .await
        .map(drop)
}

fn locate(record: &RecordId) -> (FenceName, RowKey) {
    (
        record.fence.parse().unwrap(),
        RowKey::new(&record.fence).and(&record.key),
    )
}
