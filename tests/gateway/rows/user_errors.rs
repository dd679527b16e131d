//! An error of the user's SQL is no outage, and an input that Postgres would misread is an error.

use testkit::{Backend, gateway::Program};

use super::ServedTables;

#[tokio::test]
async fn limit_or_foreign_server_of_a_function_is_no_outage() {
    // The foreign server is this one, with a port on which nothing listens.
    let create = "
        create function recount() returns bigint language sql set temp_file_limit = '64kB' set work_mem = '64kB'
            as 'select count(*) from generate_series(1, 500000)';
        create extension postgres_fdw;
        create server archive foreign data wrapper postgres_fdw options (host '/nonexistent');
        create user mapping for public server archive;
        create foreign table archived (id int) server archive;
        create table item (id int primary key);
        create function archive() returns trigger language plpgsql
            as 'begin insert into archived values (new.id); return new; end';
        create trigger archive before insert on item for each row execute function archive()";
    let mut served =
        ServedTables::with_functions(&[create], &["item:fence=billing"], &["recount:fence=billing"]).await;
    let requests = r#"
        POST billing/functions/recount | token: $t -> 409 row-refused | {"sqlstate": "53400", "retryable": false}
        POST billing/tables/item | token: $t | ({"id": 1}|[{"id": 1}])
        -> 409 row-refused | {"sqlstate": "08001", "detail": "*archive*"}
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("item").await, "");
}

#[tokio::test]
async fn object_or_array_is_no_time_or_range() {
    let create = "
        create domain term as interval;
        create type offer as (trial term);
        create table plan (id int primary key, trial interval, day date, hour time, zoned timetz, at timestamptz,
                           seats int4range, terms term[], offer offer);
        insert into plan (id) values (1);
        create function extend(trial interval) returns interval return trial";
    let mut served =
        ServedTables::with_functions(&[create], &["plan:fence=billing"], &["extend:fence=billing"]).await;
    let token = served.client.acquire("billing").await;
    for member in [
        r#""trial": {"days": 30}"#,
        r#""trial": [30]"#,
        r#""trial": "{\"days\": 30}""#,
        r#""day": [2026, 3, 4]"#,
        r#""hour": ["12:30"]"#,
        r#""zoned": ["12:30"]"#,
        r#""at": [2026, 3, 4]"#,
        r#""seats": [1, 5]"#,
        r#""terms": [{"days": 30}]"#,
        r#""offer": {"trial": {"days": 30}}"#,
    ] {
        let requests = r#"
            PUT billing/tables/plan/(1|2) | token: $t | {$member}
            PATCH billing/tables/plan/1 | token: $t | content-type: application/json | {$member}
            POST billing/tables/plan | token: $t | ({"id": 2, $member}|[{"id": 2, $member}])
            POST /v1/transactions | {"tokens": {"billing": "$t"},
                "operations": [{"fence": "billing", "table": "plan", "key": 2, "value": {$member}}]}
            POST billing/functions/extend | token: $t | {"trial": {"days": 30}}
            -> 422 row-invalid | {"detail": "*send a JSON string*"}
        "#;
        served
            .client
            .exchange([("t", &token), ("member", member)], requests)
            .await;
    }
    let valid = r#"PATCH billing/tables/plan/1 | token: $t | {"trial": "P30D", "seats": "[1,5]"} -> 200"#;
    served.client.exchange([("t", &token)], valid).await;
    assert_eq!(served.rows("plan").await, r#"(1,"30 days",,,,,"[1,6)",,)"#);
}

#[tokio::test]
async fn rule_that_fails_writes_is_named_at_the_start_and_by_doctor() {
    let backend = Backend::postgres().await;
    let create = "create table invoice (id int primary key); create table journal (id int primary key);
                  create rule note as on insert to invoice do also insert into journal values (new.id)";
    backend.session().await.must(create).await;
    let program = Program::new();
    let flags = [
        "--store",
        &backend.url,
        "--table=invoice:fence=billing,journal:fence=billing",
    ];
    let report = program.run(program.command(&["doctor"]).args(flags)).out;
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0"]);
    command.args(flags);
    let (process, _) = program.serve(command).await;
    for text in [report, process.log()] {
        assert_eq!(text.matches("its rule note").count(), 1, "{text}");
    }
}

#[tokio::test]
async fn database_without_standard_strings_is_migrated_protected_and_served() {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    admin.must("create database old").await;
    admin
        .must("alter database old set standard_conforming_strings = off")
        .await;
    let url = backend.postgres.as_ref().unwrap().url_of("old");
    let mut sql = testkit::Session::open(&url).await;
    sql.must(include_str!("../../../sql/schema.sql")).await;
    let create = r"create table invoice (id int primary key, note text check (note <> 'a\\b'));
                   select fencegate.protect('invoice', fence => 'billing', operations => 'insert, delete')";
    sql.must(create).await;
    let client = super::serve(&url, &["invoice"], Default::default()).await;
    let token = client.acquire("billing").await;
    let requests = r#"
        PUT billing/tables/invoice/1 | token: $t | {"note": "a\\b"} -> 422 row-invalid
        POST billing/tables/invoice | token: $t | [{"id": 1, "note": "c\\d"}] -> 201
        GET billing/tables/invoice?note=eq.c%5Cd -> 200 | [{"id": 1}]
    "#;
    client.exchange([("t", &token)], requests).await;
    assert_eq!(sql.run("delete from invoice").await, Err("ZF003".into()));
    let time = "select fencegate.scheduled_time('@1.5') = to_timestamp(1.5)";
    assert_eq!(sql.text(time).await, "t");
}
