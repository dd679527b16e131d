//! Rows of a table.

use fencegate::client::{ClientError, Condition, Row, RowFilter, RowKey, TransactionRequest, WriteOptions};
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

#[tokio::test]
async fn worker_lists_writes_many_rows_and_calls_a_function() {
    let create = "
        create table line (invoice bigint, item text, amount bigint default 0, primary key (invoice, item));
        create function total(of_invoice bigint) returns bigint return (select sum(amount) from line where invoice = of_invoice);
        create function clear() returns void language sql as 'delete from line'";
    let functions = ["total:fence=billing", "clear:fence=billing"];
    let mut served = ServedTables::with_functions(&[create], &["line:fence=billing"], &functions).await;
    let client = client(served.client.port());
    let lease = client.acquire("billing", LONG_TTL).await.unwrap();
    let (fence, token, always) = (lease.fence(), lease.token(), &WriteOptions::default());
    let lines = client.table(fence, "line");
    let line = |item: &str, amount| Line {
        invoice: 7,
        item: item.into(),
        amount,
    };

    let rows = [line("a,\"b", 1), line("c&d", 2), line("e", 3)];
    assert_eq!(lines.insert_many(token, &rows, always).await.unwrap().inserted, 3);
    let error = lines
        .insert_many(token, &[line("f", 4), line("e", 4)], always)
        .await
        .unwrap_err();
    let problem = error.problem().unwrap();
    assert_eq!(
        (problem.line, problem.constraint.as_deref()),
        (Some(2), Some("line_pkey"))
    );
    let keys = [
        json!({"invoice": 7, "item": "e"}),
        json!({"invoice": 7, "item": "f"}),
    ];
    let stored: Vec<Line> = lines.returning().upsert_many(token, &keys, always).await.unwrap();
    assert_eq!(stored, [line("e", 3), line("f", 0)]);
    let patched = lines
        .returning()
        .patch::<Line>(token, &RowKey::new(7).and("f"), &json!({"amount": 4}), always)
        .await;
    assert_eq!(patched.unwrap().columns, line("f", 4));

    let filter = RowFilter::new()
        .is_in("item", ["a,\"b", "c&d", "e", "f"])
        .lt("amount", 4)
        .page_length(2);
    let (mut pages, mut listed) = (lines.list_with(token, &filter), Vec::new());
    while let Some(page) = pages.next_page::<Line>().await.unwrap() {
        listed.push(page);
    }
    assert_eq!(listed, [&rows[..2], &rows[2..]]);

    let total: i64 = client
        .call(fence, token, "total", &json!({"of_invoice": 7}), always)
        .await
        .unwrap();
    assert_eq!(total, 10);
    let transaction = TransactionRequest::new()
        .token(fence, token)
        .insert_row(fence, "line", &json!(line("g", 5)))
        .call(fence, "total", &json!({"of_invoice": 7}));
    let results = client.transact(&transaction, None).await.unwrap();
    assert_eq!(results[1].result::<i64>().unwrap(), 15);
    client
        .call::<()>(fence, token, "clear", &json!({}), always)
        .await
        .unwrap();
    assert_eq!(served.rows("line").await, "");
}

#[tokio::test]
async fn upsert_finds_rows_by_other_columns_and_a_list_is_sorted() {
    let create = r#"create table stock (id serial primary key, "sku, new" text unique, amount int)"#;
    let served = ServedTables::with_functions(&[create], &["stock:fence=billing"], &[]).await;
    let client = client(served.client.port());
    let lease = client.acquire("billing", LONG_TTL).await.unwrap();
    let always = &WriteOptions::default();
    let stock = client.table(lease.fence(), "stock").on_conflict(["sku, new"]);
    let item = |sku, amount| json!({"sku, new": sku, "amount": amount});

    for rows in [[item("a", 1), item("b", 2)], [item("b", 9), item("c", 3)]] {
        stock.upsert_many(lease.token(), &rows, always).await.unwrap();
    }
    let rows = [item("a", 7), item("d", 3)];
    let written = stock
        .ignore_duplicates()
        .upsert_many(lease.token(), &rows, always)
        .await;
    assert_eq!(written.unwrap().inserted, 1);

    let filter = RowFilter::new()
        .select(["sku, new", "amount"])
        .order_by_descending("amount")
        .order_by("sku, new");
    let page = stock
        .list(&filter)
        .next_page::<serde_json::Value>()
        .await
        .unwrap();
    assert_eq!(
        page.unwrap(),
        [item("b", 9), item("c", 3), item("d", 3), item("a", 1)]
    );
}
