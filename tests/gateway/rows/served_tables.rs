//! `serve --table`: which tables can be served, and tables that change meanwhile.

use testkit::{Backend, eventually, eventually::CONDITION_TIMEOUT, gateway::Program};

use super::{INVOICES, ServedTables, on_both_paths};

on_both_paths! {
    altered_table_needs_no_restart
}

#[tokio::test]
async fn table_that_cannot_be_served_stops_the_start() {
    let backend = Backend::postgres().await;
    let create = "create table log (line text); create view unpaid as select * from invoice;
                  create table guarded (id int primary key);
                  create table event (id int primary key) partition by range (id);
                  create table event_1 partition of event default;
                  select fencegate.protect('guarded', fence => 'a')";
    backend.session().await.must(&format!("{INVOICES}{create}")).await;
    let program = Program::new();
    for (tables, error) in [
        (
            "missing:fence=a",
            "table missing cannot be served: it does not exist",
        ),
        ("missing:fence=a,log:fence=a", "table log cannot be served"),
        ("no.where:fence=a", "it does not exist"),
        ("log:fence=a", "it has no primary key"),
        ("unpaid:fence=a", "it is not a table"),
        ("fencegate.current_token:fence=a", "it belongs to fencegate"),
        ("pg_authid:fence=a", "or to Postgres"),
        ("guarded,invoice", "--table invoice:fence=FENCE"),
        ("invoice:fence-column=ledger", "no column \"ledger\""),
        ("invoice:fence-column=paid", "no column \"paid\" of type text"),
        ("guarded:fence=b", "it is protected with another fence"),
        ("guarded,guarded", "names guarded twice"),
        (
            "invoice:fence=a,public.invoice:fence=b",
            "the same rows as public.invoice",
        ),
        (
            "event_1:fence=a,event:fence=b",
            "event_1 cannot be served: it has the same rows as event,",
        ),
        ("unpaid:key=number:fence=a", "no column \"number\""),
        ("invoice=billing", "TABLE:fence=FENCE"),
    ] {
        let run = program.run_line(&format!(
            "serve --listen 127.0.0.1:0 --store {} --table {tables}",
            backend.url
        ));
        assert!(
            run.code != Some(0) && run.err.contains(error),
            "{tables}: {}",
            run.err
        );
    }
    for command in ["serve", "serve --store sqlite:a.db", "config check"] {
        let run = program.run_line(&format!("{command} --table invoice"));
        assert!(
            run.code != Some(0) && run.err.contains("--table needs Postgres"),
            "{}",
            run.err
        );
    }
}

#[tokio::test]
async fn settings_file_names_tables_in_any_schema_and_spelling() {
    let backend = Backend::postgres().await;
    let create = r#"create schema shop; create table shop."Order" (id int primary key);
                    create table "LineItem" (id int primary key, "Fence" text)"#;
    backend.session().await.must(create).await;
    let program = Program::new();
    let settings = r#"table = ['shop."Order":fence=a', 'LineItem:fence-column=Fence']"#;
    std::fs::write(program.folder.path().join("fencegate.toml"), settings).unwrap();
    let command = program.command(&["serve", "--listen=127.0.0.1:0", "--store", &backend.url]);
    let (process, client) = program.serve(command).await;
    let requests = r#"
        POST a/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        PUT a/tables/(shop.Order|LineItem)/1 | token: $t | {} -> 201
        PUT a/tables/LineItem/secret | token: $t | {} -> 422 row-invalid | {"detail": "*secret*"}
    "#;
    client.exchange([], requests).await;
    eventually(CONDITION_TIMEOUT, async || process.log().contains("row-invalid")).await;
    assert!(!process.log().contains("secret"), "{}", process.log());
}

#[tokio::test]
async fn checks_of_the_start_are_repeated_after_a_migration() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    let create = "create table event (id int primary key, note text) partition by range (id);
                  create table old_event (id int primary key, note text); insert into old_event values (1);
                  create role gateway login; grant usage on schema fencegate to gateway;
                  grant all on all tables in schema fencegate, public to gateway;
                  grant execute on all routines in schema fencegate to gateway";
    sql.must(create).await;
    let program = Program::new();
    let url = backend.url.replace("postgres@", "gateway@");
    let tables = "--table=event:fence=a,old_event:fence=b";
    let command = program.command(&["serve", "--listen=127.0.0.1:0", "--store", &url, tables]);
    let (process, client) = program.serve(command).await;
    let (a, b) = (client.acquire("a").await, client.acquire("b").await);
    let until_both_respond = async |status| {
        for path in ["/v1/fences/a/tables/event", "/v1/fences/b/tables/old_event"] {
            eventually(CONDITION_TIMEOUT, async || {
                client.get(path).await.status == status
            })
            .await;
        }
    };

    sql.must("alter table event attach partition old_event default")
        .await;
    until_both_respond(503).await;
    let requests = r#"
        PATCH a/tables/event/1 | token: $a | {"note": "a"}
        PATCH b/tables/old_event/1 | token: $b | {"note": "b"} -> 503 not-ready
    "#;
    client.exchange([("a", &a), ("b", &b)], requests).await;
    assert_eq!(sql.text("select count(note) from event").await, "0");
    sql.must("alter table event detach partition old_event").await;
    until_both_respond(200).await;

    sql.must(
        "create policy nobody on old_event using (false); alter table old_event enable row level security",
    )
    .await;
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/v1/fences/b/tables/old_event").await;
        process.log().contains("row security shows no row of old_event")
    })
    .await;
}

async fn altered_table_needs_no_restart(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let token = served.client.acquire("billing").await;
    for (change, key, columns, row) in [
        (
            "add due date",
            7_i64,
            r#"{"due": "2026-11-30"}"#,
            "(7,f,first,2026-11-30)",
        ),
        // The cached type would lose the time.
        (
            "alter due type timestamp",
            7,
            r#"{"due": "2026-11-30T12:00"}"#,
            r#"(7,f,first,"2026-11-30 12:00:00")"#,
        ),
        ("drop due", 7, r#"{"paid": true}"#, "(7,t,first)"),
        ("rename id to number", 7, r#"{"paid": false}"#, "(7,f,first)"),
        ("alter note type int using 0", 7, r#"{"note": 1}"#, "(7,f,1)"),
        (
            "alter number type bigint using 3000000000",
            3_000_000_000,
            r#"{"note": 2}"#,
            "(3000000000,f,2)",
        ),
    ] {
        served.sql.must(&format!("alter table invoice {change}")).await;
        let write = served
            .client
            .request("PATCH", &format!("/v1/fences/billing/tables/invoice/{key}"));
        write.token(&token).body(columns).await.expect(200);
        assert_eq!(served.rows("invoice").await, row);
    }
    served.sql.must("drop table invoice").await;
    let requests = "(GET|DELETE) billing/tables/invoice/7 | token: $t -> 503 not-ready";
    served.client.exchange([("t", &token)], requests).await;
    served.sql.must(INVOICES).await;
    served
        .client
        .exchange([], "GET billing/tables/invoice/7 -> 200")
        .await;
}

#[tokio::test]
async fn protected_table_is_served_under_its_new_name() {
    let rename = "create schema shop; create table bill (id int primary key);
                  select fencegate.protect('bill', fence => 'billing');
                  alter table bill rename to invoice; alter table invoice set schema shop";
    let served = ServedTables::start(&[rename], &["shop.invoice"]).await;
    let token = served.client.acquire("billing").await;
    let insert = served
        .client
        .request("POST", "/v1/fences/billing/tables/shop.invoice");
    insert.token(&token).body(r#"{"id": 1}"#).await.expect(201);
}

#[tokio::test]
async fn view_with_the_old_name_of_a_table_has_its_fence_unless_the_flag_names_one() {
    let rename = "select fencegate.protect('invoice', fence => 'billing');
                  alter table invoice rename to bill; create view invoice as table bill;
                  select fencegate.follow_tables()";
    for (table, fence) in [
        ("invoice:key=id", "billing"),
        ("invoice:key=id:fence=other", "other"),
    ] {
        let served = ServedTables::start(&[INVOICES, rename], &[table]).await;
        let read = format!("GET {fence}/tables/invoice/7 -> 200");
        served.client.exchange([], &read).await;
    }
}
