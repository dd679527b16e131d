//! `fencegate protect`, `unprotect` and `migrate`.

use serde_json::json;
use testkit::{Backend, Postgres, Session};

use crate::terminal::{Terminal, json};

async fn open() -> (Backend, Session, Terminal) {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set_database(&backend.url);
    let mut session = backend.session().await;
    let create = "create table invoice (id int, ledger text); create table \"Mixed Case\" (\"Ledger\" text);
         create schema billing; create table billing.\"Odd.Name\" (id int); create view seen as select";
    session.must(create).await;
    (backend, session, terminal)
}

#[tokio::test]
async fn printed_schema_is_installed_by_psql() {
    let (mut terminal, server) = (Terminal::new(), Postgres::start().await);
    terminal.set_database(&server.url());
    terminal
        .run("fencegate migrate --print | psql -X -q -v ON_ERROR_STOP=1 --single-transaction $DATABASE_URL");
    terminal.acquire("a");
    terminal.run("fencegate migrate");
    terminal.fail(75, "fencegate lease acquire a");
}

#[tokio::test]
async fn table_is_protected_and_unprotected() {
    let (_backend, mut session, terminal) = open().await;
    assert_eq!(
        terminal.run("fencegate protect invoice --fence f --mode report"),
        "public.invoice accepts writes without the current token of f, and reports them: fencegate rejections\n"
    );
    let insert = "insert into invoice values (1)";
    session.must(insert).await;
    assert!(
        terminal
            .run("fencegate rejections")
            .contains("f (table public.invoice)")
    );

    let output = terminal.run("fencegate protect invoice --fence f");
    assert_eq!(
        output,
        "public.invoice accepts writes only with the current token of f\n"
    );
    assert_eq!(session.run(insert).await, Err("ZF003".into()));
    let status = terminal.run("fencegate status");
    assert!(
        status.contains("PROTECTED TABLES\nTABLE           FENCE  MODE\npublic.invoice  f      enforce\n"),
        "{status}"
    );
    let other = "fencegate protect invoice --fence typo 2>&1 >/dev/null";
    assert_eq!(
        terminal.run(other),
        "fencegate: until now, public.invoice was protected by f\n"
    );
    let protect = "fencegate protect invoice --fence-column ledger --operations update,delete --output json";
    let protected = json!({
        "table": "public.invoice", "fence": null, "column": "ledger", "mode": "enforce", "operations": "update,delete",
    });
    assert_eq!(json(&terminal.run(protect)), protected);
    let status = terminal.run("fencegate status");
    assert!(status.contains("  enforce (only update, delete)\n"), "{status}");
    let status = json(&terminal.run("fencegate status --output json"));
    assert_eq!(
        status["protected_tables"][0]["operations"],
        json!(["update", "delete"])
    );
    session.must(insert).await;
    assert_eq!(session.run("delete from invoice").await, Err("ZF003".into()));

    let unprotect = "fencegate unprotect invoice";
    assert_eq!(terminal.run(unprotect), "public.invoice is no longer protected\n");
    assert_eq!(terminal.run(unprotect), "public.invoice was not protected\n");
    session.must("delete from invoice").await;
}

#[tokio::test]
async fn table_is_named_as_in_sql_or_as_it_is_written() {
    let (_backend, mut session, terminal) = open().await;
    for (table, name) in [
        ("INVOICE", "public.invoice"),
        ("\"Mixed Case\"", "public.\"Mixed Case\""),
        ("Mixed Case", "public.\"Mixed Case\""),
        ("billing.\"Odd.Name\"", "billing.\"Odd.Name\""),
    ] {
        let protected = terminal.run(&format!("fencegate protect '{table}' --fence f --output json"));
        assert_eq!(json(&protected)["table"], name);
        let insert = format!("insert into {name} default values");
        assert_eq!(session.run(&insert).await, Err("ZF003".into()), "{name}");
        terminal.run(&format!("fencegate unprotect '{table}'"));
    }
    for hostile in [
        "invoice; drop table invoice",
        "invoice'",
        "\\\"invoice",
        "a.b.c.d",
        "",
    ] {
        terminal.fail(1, &format!("fencegate protect \"{hostile}\" --fence f"));
    }
    session.must("select from invoice").await;
}

#[tokio::test]
async fn login_that_assumes_the_owners_role_protects_after_the_named_grant() {
    let (backend, mut session, mut terminal) = open().await;
    let roles = "create role shop; create role shop_login login noinherit in role shop;
         alter role shop_login set role shop; alter table invoice owner to shop";
    session.must(roles).await;
    terminal.set_database(&backend.url.replace("postgres@", "shop_login@"));
    let grant = "grant usage on schema fencegate to shop";
    for command in ["protect invoice --fence f", "unprotect invoice"] {
        let error = terminal.fail(1, &format!("fencegate {command}"));
        assert!(
            error.ends_with(&format!("As postgres, run: {grant}\n")),
            "{error}"
        );
    }

    session.must(grant).await;
    let insert = "insert into invoice values (1)";
    terminal.run("fencegate protect invoice --fence f");
    assert_eq!(session.run(insert).await, Err("ZF003".into()));
    terminal.run("fencegate unprotect invoice");
    session.must(insert).await;
}

#[tokio::test]
async fn column_of_another_type_names_fences_through_a_generated_column() {
    let (_backend, mut session, terminal) = open().await;
    let create = "create extension citext; create table account (id int primary key, tenant citext)";
    session.must(create).await;
    for command in [
        "fencegate protect account --fence-column tenant",
        "fencegate serve --listen 127.0.0.1:0 --table account:fence-column=tenant",
    ] {
        let error = terminal.fail(1, command);
        assert!(
            error.contains("fence text generated always as (...) stored"),
            "{error}"
        );
    }
    let add = "alter table account add fence text generated always as (lower(tenant)) stored";
    session.must(add).await;
    terminal.run("fencegate protect account --fence-column fence");
    let insert = |tenant| {
        let insert = format!("insert into account values (1, '{tenant}')");
        format!("fencegate run acme -- psql -X $DATABASE_URL -c \"{insert}\"")
    };
    terminal.fail(1, &insert("Other"));
    terminal.run(&insert("ACME"));
}

#[tokio::test]
async fn error_names_the_reason() {
    let (backend, mut session, terminal) = open().await;
    session
        .must("create role clerk login; grant usage on schema fencegate to clerk")
        .await;
    let clerk = backend.url.replace("postgres@", "clerk@");
    for (arguments, status, expected) in [
        (
            "nothing --fence f",
            1,
            "there is no table nothing in this database",
        ),
        ("seen --fence f", 1, "seen cannot be protected: it is not a table"),
        (
            "invoice --fence-column nothing",
            1,
            "invoice has no column \"nothing\"",
        ),
        ("invoice --fence f --fence-column ledger", 2, "--fence-column"),
        ("invoice --fence a/b", 2, "--fence"),
        ("invoice --fence f --fence-column ledger", 2, "--fence-column"),
        ("invoice", 2, "--fence"),
        ("invoice --fence-prefix tenant:", 2, "--fence-column"),
        ("invoice --fence f --mode enforced", 2, "'enforce'"),
        (
            &format!("invoice --fence f --store {clerk}"),
            1,
            "only the owner of public.invoice may protect it. Connect as postgres",
        ),
        (
            "invoice --fence f --store sqlite:store.db",
            1,
            "only tables in Postgres can be protected",
        ),
        (
            "invoice --fence f --store postgres://127.0.0.1:1/app?connect_timeout=2",
            69,
            "fencegate doctor",
        ),
    ] {
        let error = terminal.fail(status, &format!("fencegate protect {arguments}"));
        assert!(error.contains(expected), "{arguments}: {error}");
    }
    session.must("begin; lock table invoice").await;
    let error = terminal.fail(1, "fencegate protect invoice --fence f --lock-timeout 100ms");
    assert!(error.contains("--lock-timeout"), "{error}");
    session
        .must("rollback; insert into invoice values (1); drop schema fencegate cascade")
        .await;
    let error = terminal.fail(1, "fencegate protect invoice --fence f");
    assert!(error.contains("fencegate migrate"), "{error}");
}

#[tokio::test]
async fn fence_with_the_name_of_a_column_gets_a_warning() {
    let (_backend, _, terminal) = open().await;
    let output = terminal.run("fencegate protect invoice --fence ledger 2>&1");
    assert_eq!(output.matches("--fence-column").count(), 1, "{output}");
    for flag in ["--fence billing", "--fence xmin", "--fence-column ledger"] {
        let output = terminal.run(&format!("fencegate protect invoice {flag} 2>&1"));
        assert!(!output.contains("has a column"), "{flag}: {output}");
    }
}

#[tokio::test]
async fn doctor_accepts_a_view_with_the_old_name_while_its_table_is_protected() {
    let (mut terminal, server) = (Terminal::new(), Postgres::builder().durable().start().await);
    terminal.set_database(&server.url());
    let mut session = Session::open(&server.url()).await;
    session.must("create table invoice (id int, ledger text)").await;
    terminal.run("fencegate migrate && fencegate protect invoice --fence-column ledger");
    session
        .must("alter table invoice rename to bill; create view invoice as select id from bill")
        .await;
    terminal.run("fencegate migrate && fencegate doctor");
    session
        .must("drop table bill cascade; create table newer (id int); create view invoice as table newer")
        .await;
    let report = terminal.fail(4, "fencegate doctor >&2");
    assert!(report.contains("a view has its name"), "{report}");
    assert!(report.contains("protect TABLE_UNDER_THE_VIEW"), "{report}");
}
