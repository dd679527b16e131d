//! The operator is told if a table has run out of ids or partitions, or Postgres out of locks.

use serde_json::Value;
use testkit::{Postgres, Session, gateway::Program};

use crate::in_process_gateway::GatewayBackend;

const TABLES: &str = "
    create table item (id serial primary key, name text);
    select setval('item_id_seq', 2147483647);
    create table event (name text primary key) partition by list (name);
    create table lot (like event including all) partition by list (name);
    create function add_item(name text) returns void language sql as 'insert into item (name) values (name)';
    create table checked (name text primary key check (name = ''));
    create function reject() returns trigger language plpgsql as
        $$ begin raise using errcode = new.code, message = new.name; end $$;
    create table raising (name text primary key, code text);
    create trigger reject before insert on raising for each row execute function reject();";

#[tokio::test]
async fn missing_id_or_partition_is_logged_once_without_the_row() {
    let backend = GatewayBackend::postgres().await;
    Session::open(&backend.store).await.must(TABLES).await;
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0", "--store", &backend.store]);
    for table in ["item", "event", "lot", "checked", "raising"] {
        command.arg(format!("--table={table}:fence=billing"));
    }
    command.arg("--function=add_item:fence=billing");
    let (mut process, client) = program.serve(command).await;
    let token = client.acquire("billing").await;
    let requests = r#"
        POST /v1/transactions | {"tokens": {"billing": "$t"}, "operations": [
            {"op": "insert", "fence": "billing", "table": "checked", "value": {"name": ""}},
            {"op": "insert", "fence": "billing", "table": "item", "value": {"name": "private"}}]}
        POST billing/tables/(item|event|event|checked) | token: $t | {"name": "private"}
        POST billing/tables/lot | token: $t | [{"name": "private"}]
        POST billing/functions/add_item | token: $t | {"name": "private"}
        POST billing/tables/raising | token: $t | {"name": "private", "code": "(23514|2200H)"}
            -> 422 row-invalid"#;
    client.exchange([("t", &token)], requests).await;
    process.terminate().await;

    let log = process.log();
    assert!(!log.contains("private"), "{log}");
    let warnings = log.lines().filter(|line| line.contains("row rejected"));
    let warnings: Vec<Value> = warnings.map(|line| serde_json::from_str(line).unwrap()).collect();
    let expected = [
        ("table", "item", "item_id_seq"),
        ("table", "event", "no partition"),
        ("table", "lot", "no partition"),
        ("function", "add_item", "item_id_seq"),
    ];
    assert_eq!(warnings.len(), expected.len(), "{log}");
    for (warning, (kind, name, cause)) in warnings.iter().zip(expected) {
        assert_eq!(warning["level"], "WARN");
        assert_eq!(warning[kind], name);
        assert!(warning["error"].as_str().unwrap().contains(cause), "{warning}");
    }
}

#[tokio::test]
async fn cli_and_log_name_the_setting_if_partitions_need_too_many_locks() {
    let server = Postgres::builder().migrated().set("max_connections", 20);
    let server = server.set("max_locks_per_transaction", 10).start().await;
    let mut sql = Session::open(&server.url()).await;
    sql.must("create table reading (day int primary key, n int) partition by list (day)")
        .await;
    sql.must("select fencegate.protect('reading', fence => 'billing')")
        .await;
    for day in 0..1500 {
        sql.must(&format!(
            "create table reading_{day} partition of reading for values in ({day})"
        ))
        .await;
    }
    let program = Program::new();
    let store = format!("--store={}", server.url());
    let command = program.command(&["serve", "--listen=127.0.0.1:0", "--table=reading", &store]);
    let (mut process, client) = program.serve(command).await;
    let list = client.get("/v1/fences/billing/tables/reading");
    list.await.problem(503, "store-unavailable");
    process.terminate().await;
    let error = program.run_line(&format!("unprotect reading {store}")).err;
    for report in [process.log(), error] {
        assert!(report.contains("max_locks_per_transaction"), "{report}");
    }
}
