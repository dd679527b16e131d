//! Rows of a table.

use fencegate::client::{ClientError, Condition, Row, RowKey, TransactionRequest, WriteOptions};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{LONG_TTL, client, key, text};
use crate::rows::ServedTables;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Line {
    invoice: i64,
    item: String,
    amount: i64,
}

#[tokio::test]
async fn rows_are_written_and_read_as_structs() {
    let create =
        "create table line (invoice bigserial, item text, amount bigint, primary key (invoice, item))";
    let mut served = ServedTables::start(&[create], &["line:fence=billing"]).await;
    let client = client(served.client.port());
    let lease = client.acquire("billing", LONG_TTL).await.unwrap();
    let (lines, token) = (client.table(lease.fence(), "line"), lease.token().clone());
    let always = WriteOptions::default();

    let (row, version) = lines
        .insert(&token, &json!({"item": "a/b?", "amount": 1}), &always)
        .await
        .unwrap();
    assert_eq!(row, RowKey::new(1).and("a/b?"));
    let Row::<Line> { mut columns, .. } = lines.read_with(&token, &row).await.unwrap().unwrap();
    columns.amount = i64::MAX;
    let unchanged = WriteOptions::from(Condition::Version(version));
    let version = lines.put(&token, &row, &columns, &unchanged).await.unwrap();
    let read = lines.read::<Line>(&row).await.unwrap().unwrap();
    assert_eq!((read.columns, read.version), (columns, version));
    let error = lines
        .patch(&token, &row, &json!({"amount": 2}), &unchanged)
        .await
        .unwrap_err();
    assert_eq!(error.problem().unwrap().name(), "version-mismatch");
    lines
        .patch(&token, &row, &json!({"amount": 2}), &always)
        .await
        .unwrap();
    assert_eq!(served.rows("line").await, "(1,a/b?,2)");
    lines.delete(&token, &row, &always).await.unwrap();
    assert_eq!(lines.read::<Value>(&row).await.unwrap(), None);

    let error = lines
        .delete(&token, &RowKey::new("..").and(".."), &always)
        .await
        .unwrap_err();
    assert!(matches!(error, ClientError::Request(_)), "{error}");
    lease.release().await.unwrap();
    assert!(
        lines
            .put(&token, &row, &json!({}), &always)
            .await
            .unwrap_err()
            .is_stale()
    );
    assert!(
        lines
            .read_with::<Value>(&token, &row)
            .await
            .unwrap_err()
            .is_stale()
    );
}

#[tokio::test]
async fn transaction_has_rows_beside_records() {
    let mut served = ServedTables::invoices("").await;
    let client = client(served.client.port());
    let lease = client.acquire("billing", LONG_TTL).await.unwrap();
    let fence = lease.fence();
    let transaction = TransactionRequest::new()
        .token(fence, lease.token())
        .insert_row(fence, "invoice", &json!({"note": "new"}))
        .put(fence, &key("last"), text("100"), Condition::Absent)
        .put_row(
            fence,
            "invoice",
            &RowKey::new(8),
            &json!({"note": "put"}),
            Condition::Absent,
        )
        .patch_row(
            fence,
            "invoice",
            &RowKey::new(8),
            &json!({"paid": true}),
            Condition::Always,
        )
        .delete_row(fence, "invoice", &RowKey::new(7), Condition::Present);
    let results = client.transact(&transaction, None).await.unwrap();
    assert_eq!(results[0].key.parse(), Ok(RowKey::new(100)));
    assert_eq!(
        (results[0].table.as_deref(), &results[1].table),
        (Some("invoice"), &None)
    );
    assert_eq!(served.rows("invoice").await, "(100,f,new) (8,t,put)");
}
