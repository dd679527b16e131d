//! Calls of functions in a transaction.

use serde_json::{Value, json};

use super::{INVOICES, ServedTables};

const SCHEMA: &str = "
    create table fee (tenant int, amount numeric);
    select fencegate.protect('fee', fence_column => 'tenant');
    create function charge(tenant int, amount numeric) returns numeric language plpgsql as $$ begin
        insert into fee values (tenant, amount);
        if amount < 0 then raise 'negative'; end if;
        return amount;
    end $$;
    create function notes() returns setof text language sql as 'select note from invoice';
    create function clear() returns void language sql as 'update invoice set note = null';
    create function long() returns text return repeat('x', 2500000);";

const CHARGE: &str = r#""op": "call", "function": "charge""#;
const CALL: &str = r#""op": "call", "fence": "billing""#;
const PATCH: &str =
    r#"{"op":"patch", "fence":"billing", "table":"invoice", "key":7, "value":{"note":"new"}}"#;
const COMPLETE: &str = r#"{"op": "complete", "fence": "billing"}"#;

/// Sends requests as a run of the job `billing` that also holds the tenant's fence `7`.
async fn as_job(triggers: &str, requests: &str) -> ServedTables {
    let functions = [
        "charge:fence-argument=tenant",
        "notes:fence=billing",
        "clear:fence=billing",
        "long:fence=billing",
    ];
    let statements = [INVOICES, SCHEMA, triggers];
    let served = ServedTables::with_functions(&statements, &["invoice:fence=billing"], &functions).await;
    let acquire = r#"
        POST billing/lease | {"ttl": "5m", "once_for": "2026-12", "exactly_once": true}
        -> 201 | {"token": "<job>"}"#;
    let job = &served.client.exchange([], acquire).await["job"];
    let tokens = json!({"billing": job, "7": served.client.acquire("7").await}).to_string();
    let variables = [
        ("job", job.as_str()),
        ("tokens", &tokens),
        ("charge", CHARGE),
        ("call", CALL),
        ("patch", PATCH),
        ("complete", COMPLETE),
    ];
    served.client.exchange(variables, requests).await;
    served
}

super::on_both_paths!(calls_commit_once_with_rows_and_complete);

async fn calls_commit_once_with_rows_and_complete(triggers: &str) {
    let requests = r#"
        POST /v1/transactions | idempotency-key: (k|k) | {"tokens": $tokens, "operations": [
            {$charge, "fence": "7", "arguments": {"amount": 5}}, $patch, {$call, "function": "notes"},
            {"fence": "7", "key": "record", "value": 1}, {$call, "function": "clear"}, $complete]}
        -> 200 | {"results": [{"result": 5}, {"key": "7"}, {"result": ["new"]}, {"key": "record"}, {}, {}]}
        POST /v1/transactions | {"tokens": $tokens, "operations": [
            {$charge, "fence": "7", "arguments": {"amount": 6}}, $complete]} -> 409 already-completed
        DELETE billing/lease?exit_code=0 | token: $job -> 204 | run-succeeded: true
    "#;
    let mut served = as_job(triggers, requests).await;
    assert_eq!(served.rows("fee").await, "(7,5)");
    assert_eq!(served.rows("invoice").await, "(7,f,)");
}

#[tokio::test]
async fn idempotency_key_belongs_to_the_function_its_fence_and_its_arguments() {
    let requests = r#"
        POST /v1/transactions | idempotency-key: (a|a) | {"tokens": $tokens, "operations": [
            {$call, "function": "notes"}]} -> 200 | {"results": [{"result": ["first"]}]}
        POST /v1/transactions | idempotency-key: b | {"tokens": $tokens, "operations": [
            {$charge, "fence": "7", "arguments": {"amount": 5}}]} -> 200
        POST /v1/transactions | idempotency-key: a | {"tokens": $tokens, "operations": [
            {$call, "function": "clear"}]}
        POST /v1/transactions | idempotency-key: b | {"tokens": $tokens, "operations": [
            {$charge, "fence": ("billing", "arguments": {"amount": 5}|"7", "arguments": {"amount": 6})}]}
        -> 422 idempotency-key-reused
    "#;
    let mut served = as_job("", requests).await;
    assert_eq!(served.rows("fee").await, "(7,5)");
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
}

#[tokio::test]
async fn rejected_call_rolls_its_transaction_back() {
    let requests = r#"
        POST /v1/transactions | {"tokens": $tokens, "operations": [$patch, $complete,
            {$charge, "fence": "7", "arguments": {"amount": -1}}]}
        -> 409 row-refused | {"detail": "operation 2: *"}
        POST /v1/transactions | {"tokens": $tokens, "operations": [$patch,
            {$charge, "fence": "7", "arguments": ({}|{"amount": "x"})}]} -> 422 row-invalid
        POST /v1/transactions | {"tokens": $tokens, "operations": [$patch,
            {$charge, "fence": "7", "arguments": {"tenant": 8, "amount": 1}}]}
        POST /v1/transactions | {"tokens": $tokens, "operations": [$patch,
            {"op": "call", "fence": "7", "function": "clear"}]} -> 403 fence-mismatch
        POST /v1/transactions | {"tokens": $tokens, "operations": [$patch,
            {$charge, "fence": "8", "arguments": {"amount": 1}}]} -> 428 token-required
        POST /v1/transactions | {"tokens": $tokens, "operations": [$patch,
            {$call, "function": "now"}]} -> 404 function-not-found
        POST /v1/transactions | {"tokens": $tokens, "operations": [
            {$call, "function": "clear", ("arguments": []|"if_match": "*")}]} -> 400 body-malformed
        POST /v1/transactions | {"tokens": $tokens, "operations": [
            {$call, "function": "clear", "arguments": {"a": "$x1048576"}}]} -> 413 body-too-large
        POST /v1/transactions | prefer: max-affected=9 | {"tokens": $tokens, "operations": [$patch,
            {$call, "function": "clear"}]} -> 400 header-malformed
        POST /v1/transactions | {"tokens": $tokens, "operations": [$patch,
            {$call, "function": "long"}, {$call, "function": "long"}]}
        -> 403 not-allowed | {"detail": "operation 2: *"}

        DELETE billing/lease?exit_code=0 | token: $job -> 204 | run-succeeded: false
        POST /v1/transactions | {"tokens": $tokens, "operations": [
            {$charge, "fence": "7", "arguments": {"amount": 1}}]} -> 412 token-stale | {"fence": "billing"}
    "#;
    let mut served = as_job("", requests).await;
    assert_eq!(served.rows("fee").await, "");
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
}

/// The table `bill` has no trigger of its own.
#[tokio::test]
async fn version_includes_what_other_operations_do_to_the_row() {
    let schema = "
        create table payer (id int primary key);
        create table bill (id int primary key, tenant text, total int,
                           payer int references payer on delete set null);
        create table line (id int primary key);
        insert into payer values (1), (2);
        create function add_up() returns void language sql as 'update bill set total = random() * 1e9';
        create function hand_over() returns void language sql as $$update bill set tenant = 'other'$$;
        create function add_line() returns trigger language plpgsql as 'begin perform add_up(); return new; end';
        create trigger add_line before insert on line for each row execute function add_line()";
    let tables = [
        "bill:fence-column=tenant",
        "payer:fence=billing",
        "line:fence=billing",
    ];
    let functions = ["add_up:fence=billing", "hand_over:fence=billing"];
    let mut served = ServedTables::with_functions(&[schema], &tables, &functions).await;
    let token = served.client.acquire("billing").await;
    let put_and = async |served: &ServedTables, payer: i32, mut other: Value, key: Option<&str>| {
        other["fence"] = "billing".into();
        let put = json!({"fence": "billing", "table": "bill", "key": 1, "value": {"payer": payer}});
        let body = json!({"tokens": {"billing": token}, "operations": [put, other]});
        let mut request = served
            .client
            .request("POST", "/v1/transactions")
            .body(body.to_string());
        if let Some(key) = key {
            request = request.header("idempotency-key", &format!("{key} {}", other["op"]));
        }
        request.await.expect(200).json()["results"][0]["version"].clone()
    };
    for (id, key) in [(1, None), (2, Some("k"))] {
        for other in [
            json!({"op": "call", "function": "add_up"}),
            json!({"op": "insert", "table": "line", "value": {"id": id}}),
            json!({"op": "delete", "table": "payer", "key": id}),
        ] {
            let version = put_and(&served, id, other.clone(), key).await;
            let stored = "select fencegate.row_version(to_json(bill)::text) from bill";
            assert_eq!(version, served.sql.text(stored).await, "{other}");
        }
    }
    served.sql.must("insert into payer values (3)").await;
    put_and(&served, 3, json!({"op": "call", "function": "hand_over"}), None).await;
    assert_eq!(served.rows("bill").await, "(1,other,,3)");
}

/// The gateway reads the row again after the call, which must not fail the transaction.
#[tokio::test]
async fn call_may_change_its_session_and_rely_on_deferred_constraints() {
    let schema = "
        create type kind as enum ('a', 'b', 'c');
        create table item (kind kind primary key);
        create role nobody;
        create function set_role() returns void language sql as 'set local role nobody';
        create function set_path() returns void language sql as 'set local search_path = elsewhere';
        create table parent (id int primary key);
        create table child (id int references parent initially deferred);
        create table event ();
        create function adopt() returns trigger language plpgsql as
            'begin insert into child values (1); insert into parent values (1); return null; end';
        create constraint trigger adopt after insert on event initially deferred
            for each row execute function adopt();
        create function announce() returns void language sql as 'insert into event default values'";
    let functions = [
        "set_role:fence=billing",
        "set_path:fence=billing",
        "announce:fence=billing",
    ];
    let mut served = ServedTables::with_functions(&[schema], &["item:fence=billing"], &functions).await;
    let token = served.client.acquire("billing").await;
    for (key, function) in [("a", "set_role"), ("b", "set_path"), ("c", "announce")] {
        let operations = json!([{"fence": "billing", "table": "item", "key": key, "value": {}},
                                {"op": "call", "fence": "billing", "function": function}]);
        served
            .client
            .transact(json!({"billing": token}), operations)
            .await
            .expect(200);
    }
    assert_eq!(served.rows("item").await, "(a) (b) (c)");
    assert_eq!(served.rows("child").await, "(1)");
}

/// Without the setting, the policy fails the query that reads the row again.
#[tokio::test]
async fn last_call_may_clear_the_setting_of_a_policy() {
    let schema = "
        create table document (id int primary key, tenant int);
        alter table document enable row level security;
        create policy own on document using (tenant = current_setting('app.tenant')::int);
        create role app; grant all on document to app; grant usage on schema fencegate to app;
        create function use_tenant(tenant text) returns void language sql
            as $$ set local role app; select set_config('app.tenant', tenant, true) $$";
    let functions = ["use_tenant:fence=billing"];
    let mut served = ServedTables::with_functions(&[schema], &["document:fence=billing"], &functions).await;
    let token = served.client.acquire("billing").await;
    let operations = json!([
        {"fence": "billing", "table": "document", "key": 1, "value": {"tenant": 7}},
        {"op": "call", "fence": "billing", "function": "use_tenant", "arguments": {"tenant": ""}},
    ]);
    served
        .client
        .transact(json!({"billing": token}), operations)
        .await
        .expect(200);
    assert_eq!(served.rows("document").await, "(1,7)");
}
