//! Methods, keys, conditions, idempotency keys, transactions, rights and limits.

use serde_json::json;
use testkit::gateway::ClientsFile;

use super::{INVOICES, ServedTables, on_both_paths};

on_both_paths! {
    row_is_read_written_and_deleted_by_its_key
    composite_key_has_a_segment_for_each_column
    conditions_compare_the_content_of_the_row
    write_returns_the_stored_row_if_the_client_prefers_that
}

async fn row_is_read_written_and_deleted_by_its_key(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let requests = r#"
        GET billing/tables/invoice/7
        -> 200 | content-type: application/json | etag: "<old>" | = {"id": 7, "paid": false, "note": "first"}
        PATCH billing/tables/invoice/7 | token: $t | content-type: application/x-www-form-urlencoded
            | {"paid": true}
        -> 200 | etag: "<new>" | = {"fence": "billing", "table": "invoice", "key": "7", "version": "$new"}
        PATCH billing/tables/invoice/7 | token: $t | ({}|{"id": 7}) -> 200 | etag: "$new"
        GET billing/tables/invoice/7 | token: $t -> 200 | etag: "$new" | {"paid": true, "note": "first"}
        HEAD billing/tables/invoice/7 -> 200 | etag: "$new"

        # A put gives the other columns their defaults.
        PUT billing/tables/invoice/7 | token: $t | {"id": 7, "note": "second"} -> 200
        GET billing/tables/invoice/7 -> 200 | = {"id": 7, "paid": false, "note": "second"}
        PUT billing/tables/invoice/8 | token: $t | {} -> 201 | {"key": "8"}
        POST billing/tables/invoice | token: $t | {"note": "third"}
        -> 201 | location: /v1/fences/billing/tables/invoice/100 | {"key": "100"}
        POST billing/tables/invoice | token: $t | {} -> 201 | {"key": "101"}
        POST billing/tables/invoice | token: $t | {"id": 9} -> 201 | {"key": "9"}
        DELETE billing/tables/invoice/(8|8|9) | token: $t -> 204
        GET billing/tables/invoice/8
        PATCH billing/tables/invoice/8 | token: $t | ({"paid": true}|{}) -> 404 row-not-found

        (PUT|PATCH|DELETE) billing/tables/invoice/7 | {} -> 428 token-required
        (PUT|PATCH) billing/tables/invoice/7 | token: $t | (|[]|null|{"paid"|{"paid": true, "paid": false})
        -> 400 body-malformed
        (PUT|PATCH) billing/tables/invoice/7 | token: $t | {"id": (8|null)}
        -> 422 row-invalid | {"detail": "column \"id\" differs from the row's key*"}
        GET billing/tables/invoice/7?paid=true -> 400 query-malformed
        DELETE billing/tables/invoice -> 405
        GET billing/tables/(other|Invoice|public.invoice|fencegate.record)/7 -> 404 table-not-found
        GET /metrics -> 200 | *fencegate_writes_total{kind="insert",outcome="written"} 3*
    "#;
    served.as_holder(requests).await;
    assert_eq!(
        served.rows("invoice").await,
        "(100,f,third) (101,f,) (7,f,second)"
    );
}

async fn composite_key_has_a_segment_for_each_column(triggers: &str) {
    let create = "create table line (amount int, item text, invoice int, primary key (invoice, item));
                  create table tag (invoice int, name text, primary key (invoice, name))";
    let tables = ["line:fence=billing", "tag:fence=billing"];
    let mut served = ServedTables::start(&[create, triggers], &tables).await;
    let requests = r#"
        PUT billing/tables/line/7/a%2Fb%25 | token: $t | {"amount": 1} -> 201 | {"key": "7/a%2Fb%25"}
        POST billing/tables/line | token: $t | {"item": "\u00e4 b", "invoice": 7, "amount": 2}
        -> 201 | location: <path> | {"key": "7/%C3%A4%20b"}
        PATCH $path | token: $t | {"amount": 3} -> 200
        GET billing/tables/line/7/a%2Fb%25 -> 200 | = {"invoice": 7, "item": "a/b%", "amount": 1}
        (GET|DELETE) billing/tables/line/(7|7/a/b%25) | token: $t
        -> 422 row-invalid | {"detail": "the table's key is invoice/item: *"}
        GET billing/tables/line/7/%zz -> 400 name-malformed
        POST /v1/transactions | {"tokens": {"billing": "$t"}, "operations": [
            {"op": "patch", "fence": "billing", "table": "line", "key": [7, "a/b%"], "value": {"amount": 4}}]}
        -> 200 | {"results": [{"key": "7/a%2Fb%25"}]}

        # A table that has only its key.
        PUT billing/tables/tag/7/late | token: $t | {} -> 201
        PUT billing/tables/tag/7/late | token: $t | {} -> 200
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("line").await, r#"(3,"ä b",7) (4,a/b%,7)"#);
    assert_eq!(served.rows("tag").await, "(7,late)");
}

async fn conditions_compare_the_content_of_the_row(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let token = served.client.acquire("billing").await;
    let requests = r#"
        GET billing/tables/invoice/7 -> 200 | etag: <first>
        GET billing/tables/invoice/7 | if-none-match: $first -> 304
        GET billing/tables/invoice/7 | if-modified-since: Sat, 01 Jan 2050 00:00:00 GMT -> 200
        PATCH billing/tables/invoice/7 | token: $t | if-match: "1", $first | {"note": "a"}
        -> 200 | etag: <tag>
        (GET|PUT|PATCH|DELETE) billing/tables/invoice/7 | token: $t | if-match: $first | {"note": "b"}
        PUT billing/tables/invoice/7 | token: $t | if-none-match: * | {"note": "b"}
        -> 412 version-mismatch | {"detail": "condition not met: the row has version *"}
        (PUT|PATCH|DELETE) billing/tables/invoice/8 | token: $t | if-match: * | {"note": "b"}
        -> 412 version-mismatch | {"detail": "condition not met: the row does not exist"}
        PUT billing/tables/invoice/8 | token: $t | if-none-match: * | {} -> 201 | etag: <new>
        DELETE billing/tables/invoice/8 | token: $t | if-match: $new -> 204
        POST billing/tables/invoice | token: $t | if-none-match: * | {} -> 400 header-malformed
    "#;
    let variables = served.client.exchange([("t", &token)], requests).await;
    // The write of any other program changes the version, too.
    served.sql.must("update invoice set paid = true").await;
    let late = "DELETE billing/tables/invoice/7 | token: $t | if-match: $tag -> 412 version-mismatch";
    served
        .client
        .exchange([("t", &token), ("tag", &variables["tag"])], late)
        .await;
    assert_eq!(served.rows("invoice").await, "(7,t,a)");
}

async fn write_returns_the_stored_row_if_the_client_prefers_that(triggers: &str) {
    let served = ServedTables::invoices(triggers).await;
    let requests = r#"
        PATCH billing/tables/invoice/7 | token: $t | prefer: return=representation | {"paid": true}
        -> 200 | etag: <tag> | preference-applied: return=representation | = {"id": 7, "paid": true, "note": "first"}
        GET billing/tables/invoice/7 -> 200 | etag: $tag
        POST billing/tables/invoice | token: $t | idempotency-key: (k|k) | prefer: wait=5, Return="representation" | {}
        -> 201 | location: */invoice/100 | = {"id": 100, "paid": false, "note": null}
        DELETE billing/tables/invoice/7 | token: $t | prefer: return=representation -> 200 | {"note": "first"}
        DELETE billing/tables/invoice/7 | token: $t | prefer: return=representation -> 204
        PUT billing/tables/invoice/7 | token: $t | prefer: return=minimal | {} -> 201 | preference-applied: | {"key": "7"}
        PATCH billing/tables/invoice/7 | token: $t | prefer: tx=rollback | {} -> 400 header-malformed
    "#;
    served.as_holder(requests).await;
}

#[tokio::test]
async fn repeated_request_gets_the_first_response_with_its_generated_key() {
    let mut served = ServedTables::invoices("").await;
    let requests = r#"
        POST billing/tables/invoice | token: $t | idempotency-key: k | {"note": "a"}
        -> 201 | idempotency-replayed: | etag: <tag> | {"key": "100"}
        PATCH billing/tables/invoice/7 | token: $t | idempotency-key: k | {"note": "b"} -> 200
        PATCH billing/tables/invoice/100 | token: $t | idempotency-key: k | {"note": "c"} -> 200
        PATCH billing/tables/invoice/7 | token: $t | {"note": "d"} -> 200
        DELETE billing/lease | token: $t -> 204
        POST billing/tables/invoice | token: $t | idempotency-key: k | {"note": "a"}
        -> 201 | idempotency-replayed: true | etag: $tag | location: */invoice/100 | {"key": "100"}
        PATCH billing/tables/invoice/7 | token: $t | idempotency-key: k | {"note": "b"}
        -> 200 | idempotency-replayed: true
        POST billing/tables/invoice | token: $t | idempotency-key: k | ({"note": "b"}|{})
        -> 422 idempotency-key-reused
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, "(100,f,c) (7,f,d)");
}

#[tokio::test]
async fn transaction_writes_rows_and_records_or_nothing() {
    let mut served = ServedTables::invoices("").await;
    let requests = r#"
        POST audit/lease | {"ttl": "5m"} -> 201 | {"token": "<a>"}
        POST /v1/transactions | idempotency-key: k
            | {"tokens": {"billing": "$t", "audit": "$a"}, "operations": [
            {"op": "insert", "fence": "billing", "table": "invoice", "value": {"note": "new"}},
            {"op": "put", "fence": "audit", "key": "last", "value": 1},
            {"op": "patch", "fence": "billing", "table": "invoice", "key": (7|7), "value": {"paid": true}},
            {"fence": "billing", "table": "invoice", "key": "8", "value": {}, "if_none_match": "*"},
            {"op": "delete", "fence": "billing", "table": "invoice", "key": [8], "if_match": "*"},
            {"op": "delete", "fence": "audit", "key": "never"}]}
        -> 200 | {"results": [
            {"table": "invoice", "key": "100", "existed": false},
            {"table": null, "key": "last", "version": "*"},
            {"key": "7", "existed": true}, {"key": "8", "existed": false, "version": "*"},
            {"key": "8", "existed": true, "version": null}, {"key": "never", "existed": false}]}

        POST /v1/transactions | {"tokens": {"billing": "$t", "audit": "$a"}, "operations": [
            {"op": "put", "fence": "audit", "key": "last", "value": 2},
            {"op": "delete", "fence": "billing", "table": "invoice", "key": 7},
            {"fence": "billing", "table": "invoice", "key": 9, "value": {"paid": null}}]}
        -> 422 row-invalid | {"detail": "operation 2: null value in column \"paid\"*"}
        POST /v1/transactions | {"tokens": {"billing": "$t"}, "operations": [{"fence": "billing",
            "table": "invoice", ("key": 7|"value": {}|"op": "insert", "key": 7, "value": {}|"op": "delete",
            "key": {}|"key": 7, "value": []|"op": "insert", "value": {}, "if_match": "*")}]}
        -> 400 body-malformed

        # A stale token refuses the row, also if the row does not need it.
        DELETE audit/lease | token: $a -> 204
        POST /v1/transactions | {"tokens": {"billing": "$t", "audit": "$a"}, "operations": [
            {"op": "delete", "fence": "billing", "table": "invoice", "key": 7}]} -> 412 token-stale
        GET audit/records/last -> 200 | 1
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, "(100,f,new) (7,t,first)");
}

#[tokio::test]
async fn rights_are_those_of_records() {
    let clients = ClientsFile::new([
        ("writer", json!({"billing": ["lease", "write"]})),
        ("reader", json!({"billing": ["read"]})),
    ]);
    let config = clients.config(None);
    let mut served = ServedTables::start_with(&[INVOICES], &["invoice:fence=billing"], config).await;
    let [writer, reader] = ["writer", "reader"].map(|name| served.client.with_credential(clients.key(name)));
    let token = writer.acquire("billing").await;
    let requests = r#"
        PATCH billing/tables/invoice/7 | token: $t | (accept: */*|prefer: return=representation) | {"paid": true}
        -> 200 | preference-applied: | ! first
        POST billing/tables/invoice | token: $t | prefer: return=representation, resolution=merge-duplicates
            | [{"id": 7}] -> 200 | ! first
        GET billing/tables/(invoice|other)(/7|) -> 403 forbidden
        GET /v1/served -> 200 | {"tables": []}
    "#;
    writer.exchange([("t", &token)], requests).await;
    let requests = r#"
        GET billing/tables/invoice/7 -> 200
        (PUT|PATCH|DELETE) billing/tables/(invoice|other)/7 | token: $t | {}
        POST billing/tables/invoice | token: $t | {}
        POST /v1/transactions | {"tokens": {}, "operations": [
            {"op": "delete", "fence": "billing", "table": "(invoice|other)", "key": 7}]} -> 403 forbidden
    "#;
    reader.exchange([("t", &token)], requests).await;
    assert_eq!(served.rows("invoice").await, "(7,t,first)");
}

#[tokio::test]
async fn rows_have_the_limit_of_values() {
    let mut config = fencegate_gateway::http::Config::default();
    config.max_value = 100;
    let long = "insert into invoice values (8, false, repeat('x', 400))";
    let served = ServedTables::start_with(&[INVOICES, long], &["invoice:fence=billing"], config).await;
    let requests = r#"
        PATCH billing/tables/invoice/7 | token: $t | {"note": "$x88"} -> 200
        GET billing/tables/invoice/7 -> 200
        PATCH billing/tables/invoice/7 | token: $t | {"note": "$x89"}
        POST /v1/transactions | {"tokens": {"billing": "$t"}, "operations": [
            {"fence": "billing", "table": "invoice", "key": 7, "value": {"note": "$x89"}}]}
        -> 413 body-too-large
        GET billing/tables/invoice/8 -> 403 not-allowed | {"detail": "*--max-value"}
    "#;
    served.as_holder(requests).await;
}

#[tokio::test]
async fn header_that_changes_the_meaning_is_obeyed_or_refused() {
    let statements = [super::INVOICES, "create function one() returns int return 1"];
    let mut served =
        ServedTables::with_functions(&statements, &["invoice:fence=billing"], &["one:fence=billing"]).await;
    let requests = r#"
        POST billing/(tables/invoice|functions/one) | token: $t
            | (content-profile: staging|accept: text/csv|accept: application/vnd.pgrst.object+json) | {}
        GET billing/tables/invoice(|/7) | (accept-profile: staging|accept: TEXT/CSV) -> 400 header-malformed
        GET billing/tables/invoice | (accept-profile: public|accept: text/csv, */*;q=0.1|accept: text/html) -> 200
        PATCH billing/tables/invoice/7 | token: $t | content-profile: public | {"paid": true} -> 200
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("invoice").await, "(7,t,first)");
}
