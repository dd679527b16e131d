//! A timeout of the database is a cancelled statement, and not an outage.

use std::sync::Arc;

use fencegate_gateway::http::Config;
use futures::future::join_all;

use super::{INVOICES, ServedTables, serve};

/// Each request below sleeps, and counts its attempt.
const SLOW_SQL: &str = "
    create sequence attempts;
    create function count_and_sleep() returns int language sql as
        'select nextval(''attempts''); select 1 from pg_sleep(600)';
    create function slow_trigger() returns trigger language plpgsql as
        'begin perform count_and_sleep(); return new; end';
    create trigger slow before insert or update on invoice for each row execute function slow_trigger();
    create view report as select id, count_and_sleep() from invoice;
    create table payment (id int primary key);
    create constraint trigger slow after insert on payment initially deferred
        for each row execute function slow_trigger();
    create function pay() returns void language sql as 'insert into payment values (1)';";

#[tokio::test]
async fn every_request_is_cancelled_once_and_writes_nothing() {
    let mut served = ServedTables::start(&[INVOICES, SLOW_SQL], &[]).await;
    let token = served.client.acquire("billing").await;
    let exists = "select max(name) from pg_settings where name = 'transaction_timeout'";
    let newer_setting = served.sql.value(exists).await;
    // Before Postgres 17 there is only the other one.
    let setting = newer_setting.as_deref().unwrap_or("statement_timeout");
    let alter = format!("alter role postgres set {setting} = '3s'");
    served.sql.must(&alter).await;
    let tables = ["invoice:fence=billing", "report:key=id:fence=billing"];
    let functions = ["count_and_sleep:fence=billing", "pay:fence=billing"];
    let mut config = Config::default();
    config.functions = functions
        .map(|function| Arc::new(function.parse().unwrap()))
        .into();
    let client = serve(&served.backend.url, &tables, config).await;
    let cancelled = format!(r#"503 statement-cancelled | {{"detail": "*{setting}*"}}"#);
    let transaction = r#"{"tokens": {"billing": "$t"}, "operations": [
        {"op": "put", "fence": "billing", "key": "k", "value": 1},
        {"op": "insert", "fence": "billing", "table": "invoice", "value": {}}]}"#;
    let requests = [
        format!("GET billing/tables/report -> {cancelled}"),
        format!("GET billing/tables/report/7 -> {cancelled}"),
        format!(r#"PATCH billing/tables/invoice/7 | token: $t | {{"paid": true}} -> {cancelled}"#),
        format!("POST billing/tables/invoice | token: $t | idempotency-key: k | {{}} -> {cancelled}"),
        format!("POST billing/tables/invoice | token: $t | [{{}}, {{}}] -> {cancelled}"),
        format!("POST billing/functions/count_and_sleep | token: $t -> {cancelled}"),
        format!("POST /v1/transactions | {transaction} -> {cancelled}"),
    ];
    join_all(
        requests
            .iter()
            .map(|request| client.exchange([("t", &token)], request)),
    )
    .await;
    assert_eq!(
        served.sql.text("select last_value from attempts").await,
        requests.len().to_string()
    );
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
    assert_eq!(served.rows("fencegate.record").await, "");

    if newer_setting.is_some() {
        served.sql.must("begin; lock fencegate.record").await;
        let requests = r#"
            GET billing/records/k -> 503 statement-cancelled
            # Only this timeout fires during a commit, which a terminated session may have finished.
            POST billing/functions/pay | token: $t -> 503 outcome-unknown | {"may_still_commit": false}
        "#;
        client.exchange([("t", &token)], requests).await;
        assert_eq!(served.rows("payment").await, "");
    }
}
