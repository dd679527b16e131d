//! Fences that are a prefix and a value, and fences that no row can have.

use serde_json::json;
use testkit::gateway::ClientsFile;

use super::{ServedTables, on_both_paths};

on_both_paths! {
    prefixed_fence_reaches_the_rows_of_its_value
    fence_that_no_row_can_have_is_rejected
}

const TABLES: &str = "
    create table shared (id int primary key, tenant bigint, n int);
    create table enforced (like shared including all) partition by hash (id);
    create table enforced_0 partition of enforced for values with (modulus 1, remainder 0);
    create table reported (like shared including all);
    create table reported_child () inherits (reported);
    create table bare (like shared including all);
    create table by_uuid (id int primary key, tenant uuid, n int);
    create table by_name (id int primary key, tenant varchar(4), n int);
    insert into shared values (1, 7), (2, 8), (3, null);
    insert into enforced table shared; insert into reported_child table shared; insert into bare table shared;
    select fencegate.protect('enforced', fence_column => 'tenant', fence_prefix => 'tenant:'),
           fencegate.protect('reported', null, 'tenant', 'report', fence_prefix => 'tenant:');
    create function echo(tenant int) returns jsonb language sql return jsonb_build_object('tenant', tenant)";

async fn start(triggers: &str) -> ServedTables {
    let tables = [
        "shared:fence-column=tenant:fence-prefix=tenant:",
        "enforced",
        "reported:fence-column=tenant",
        "bare:fence-column=tenant",
        "by_uuid:fence-column=tenant",
        "by_name:fence-column=tenant:fence-prefix=tenant:",
    ];
    let functions = ["echo:fence-argument=tenant:fence-prefix=tenant:"];
    ServedTables::with_functions(&[TABLES, triggers], &tables, &functions).await
}

async fn prefixed_fence_reaches_the_rows_of_its_value(triggers: &str) {
    let mut served = start(triggers).await;
    let requests = r#"
        POST tenant:7/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        GET ROWS | token: $t -> 200 | [{"id": 1, "tenant": 7}]
        (GET|PATCH) ROWS/(2|3) | token: $t | {"n": 9} -> 404 row-not-found
        DELETE ROWS/(2|3) | token: $t -> 204
        PATCH ROWS/1 | token: $t | {"tenant": (8|null)}
        POST ROWS | token: $t | [{"id": 9, "tenant": 8}] -> 403 fence-mismatch
        PATCH ROWS/1 | token: $t | {"n": 1, "tenant": 7} -> 200
        PUT ROWS/4 | token: $t | {}
        POST ROWS | token: $t | {"id": 5}
        POST ROWS | token: $t | [{"id": 6}, {"id": 7, "tenant": "07"}] -> 201
        DELETE ROWS/6 | token: $t -> 204
        POST tenant:7/tables/by_name | token: $t | {"id": 1} -> 201
        POST tenant:7/functions/echo | token: $t | ({}|{"tenant": 7}) -> 200 | {"tenant": 7}
        POST tenant:7/functions/echo | token: $t | {"tenant": (8|null)} -> 403 fence-mismatch
        DELETE tenant:7/lease | token: $t -> 204
        (PATCH|DELETE) ROWS/1 | token: $t | {"n": 9} -> 412 token-stale
    "#;
    let requests = requests.replace("ROWS", "tenant:7/tables/(shared|enforced|reported)");
    served.client.exchange([], &requests).await;
    for table in ["shared", "enforced", "reported"] {
        assert_eq!(
            served.rows(table).await,
            "(1,7,1) (2,8,) (3,,) (4,7,) (5,7,) (7,7,)",
            "{table}"
        );
    }
    assert_eq!(served.rows("by_name").await, "(1,7,)");
    assert_eq!(
        served
            .sql
            .must("select from fencegate.rejection where source = 'report'")
            .await,
        0
    );
}

async fn fence_that_no_row_can_have_is_rejected(triggers: &str) {
    const PREFIXED: &str = "(shared|enforced|reported)";
    const UUID: &str = "c4ca4238-a0b9-4382-8dcc-509a6f75849b";
    let mut served = start(triggers).await;
    for (fence, table, problem, remedy) in [
        ("7", PREFIXED, "403 fence-mismatch", "tenant:"),
        ("account:7", PREFIXED, "403 fence-mismatch", "tenant:"),
        ("tenant:07", PREFIXED, "403 fence-mismatch", "tenant:7"),
        ("tenant:x", PREFIXED, "422 row-invalid", "an integer"),
        ("tenant:", "by_name", "403 fence-mismatch", "followed by"),
        ("tenant:large", "by_name", "422 row-invalid", "too short"),
        ("tenant:7", "bare", "422 row-invalid", "fence-prefix=tenant:"),
        (&UUID.to_uppercase(), "by_uuid", "403 fence-mismatch", UUID),
    ] {
        let rows = format!("{fence}/tables/{table}");
        let requests = format!(
            r#"
            POST {fence}/lease | {{"ttl": "5m"}} -> 201 | {{"token": "<t>"}}
            GET {rows}
            GET {rows} | token: $t
            (GET|PUT|PATCH|DELETE) {rows}/1 | token: $t | {{"n": 9}}
            POST {rows} | token: $t | ({{"id": 9}}|[{{"id": 9}}]|[])
            POST /v1/transactions | {{"tokens": {{"{fence}": "$t"}}, "operations": [
                {{"op": "delete", "fence": "{fence}", "table": "{table}", "key": 1}}]}}
            -> {problem} | {{"detail": "*{remedy}*"}}
            "#
        );
        served.client.exchange([], &requests).await;
    }
    for table in ["shared", "enforced", "reported", "bare"] {
        assert_eq!(served.rows(table).await, "(1,7,) (2,8,) (3,,)", "{table}");
    }
}

#[tokio::test]
async fn prefix_is_listed_also_if_only_the_protection_has_it() {
    let requests = r#"
        GET /v1/served -> 200 | {"tables": [
            {"name": "shared", "fence_column": "tenant", "fence_prefix": "tenant:"},
            {"name": "enforced", "fence_column": "tenant", "fence_prefix": "tenant:"},
            {"name": "reported", "fence_column": "tenant", "fence_prefix": "tenant:"},
            {"name": "bare", "fence_prefix": null}, {"name": "by_uuid"}, {"name": "by_name"}],
            "functions": [{"name": "echo", "fence_argument": "tenant", "fence_prefix": "tenant:"}]}
    "#;
    start("").await.client.exchange([], requests).await;
}

#[tokio::test]
async fn client_sees_the_tables_whose_fences_it_may_read() {
    let clients = ClientsFile::new([
        ("tenants", json!({"tenant:*": ["read"]})),
        ("seven", json!({"tenant:7": ["read"]})),
        ("other", json!({"other:*": ["read"], "tenant:*": ["write"]})),
    ]);
    let tables = [
        "shared:fence-column=tenant:fence-prefix=tenant:",
        "enforced",
        "reported:fence-column=tenant",
        "by_uuid:fence=billing",
    ];
    let mut config = clients.config(None);
    let echo = "echo:fence-argument=tenant:fence-prefix=tenant:";
    config.functions = vec![std::sync::Arc::new(echo.parse().unwrap())];
    let served = ServedTables::start_with(&[TABLES], &tables, config).await;
    let of_tenants = r#"{"tables": [{"name": "shared"}, {"name": "enforced"}, {"name": "reported"}],
                         "functions": [{"name": "echo"}]}"#;
    let nothing = r#"{"tables": [], "functions": []}"#;
    for (name, expected) in [("tenants", of_tenants), ("seven", of_tenants), ("other", nothing)] {
        let client = served.client.with_credential(clients.key(name));
        client
            .exchange([], &format!("GET /v1/served -> 200 | {expected}"))
            .await;
    }
}
