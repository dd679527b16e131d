//! The SQL of docs/clients/sql.md and of the how-to pages, and the table of errors.

use regex::Regex;
use testkit::{Backend, Session};

const SQL_PAGE: &str = include_str!("../../../../../docs/clients/sql.md");

/// Returns the statements in the `sql` blocks of a page, without comments.
fn statements(page: &str) -> Vec<String> {
    let blocks = page
        .split("```sql\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    let lines = blocks
        .flat_map(str::lines)
        .map(|line| line.split("--").next().unwrap());
    let text = lines.collect::<Vec<_>>().join("\n");
    let statements = text
        .split(';')
        .map(str::trim)
        .filter(|statement| !statement.is_empty());
    statements.map(str::to_owned).collect()
}

#[tokio::test]
async fn every_statement_succeeds() {
    let backend = Backend::postgres().await;
    let mut session: Session = backend.session().await;
    session
        .must("create table invoice (id int, paid bool); insert into invoice values (7, false)")
        .await;
    let statements = statements(SQL_PAGE);
    assert!(statements.len() > 5, "{statements:?}");
    let mut token = session.text("select fencegate.take('billing')").await;
    for statement in statements {
        if statement.contains("fencegate.acquire(") {
            session.must("select fencegate.force_release('billing')").await;
            token = session.text(&statement).await;
        } else {
            session
                .must(&statement.replace("$1", &format!("'{token}'")))
                .await;
        }
        if statement.contains("fencegate.release") {
            token = session.text("select fencegate.take('billing')").await;
        }
    }
}

/// `$1` is the token of the last acquisition, which has to succeed.
#[tokio::test]
async fn every_statement_of_the_how_to_pages_succeeds() {
    let backend = Backend::postgres().await;
    let mut session: Session = backend.session().await;
    let create = "create table invoice (id int, tenant_id int); create table account (ledger text);
        create table job (name text)";
    session.must(create).await;
    let mut token = String::new();
    for page in [
        include_str!("../../../../../docs/guide/scheduled-jobs.md"),
        include_str!("../../../../../docs/operations/incidents.md"),
        include_str!("../../../../../docs/guide/leader-election.md"),
        include_str!("../../../../../docs/guide/protected-tables.md"),
        include_str!("../../../../../docs/guide/migrations.md"),
    ] {
        let statements = statements(page);
        assert!(!statements.is_empty());
        for statement in statements {
            let statement = statement.replace("$1", &format!("'{token}'"));
            if statement.starts_with("select fencegate.acquire") {
                token = session.text(&statement).await;
            } else {
                session.must(&statement).await;
            }
        }
    }
}

#[test]
fn table_of_errors_is_complete() {
    let code = Regex::new("ZF[0-9]{3}").unwrap();
    let codes = |text: &str| -> std::collections::BTreeSet<String> {
        code.find_iter(text)
            .map(|code| code.as_str().to_owned())
            .collect()
    };
    assert_eq!(
        codes(SQL_PAGE),
        codes(include_str!("../../../../../sql/schema.sql"))
    );
}

/// pg_cron sends its command as this test does.
#[tokio::test]
async fn recipe_for_pg_cron_bills_each_day_once_through_a_failure_and_a_pause() {
    let page = include_str!("../../../../../examples/schedulers/README.md");
    let recipe = page.split("```plpgsql\n").nth(1).unwrap();
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let create = "create table bill (day date constraint fault check (day <> '2026-12-06'))";
    session.must(create).await;
    session.must(recipe.split("select cron.").next().unwrap()).await;
    session.must("call bill('2026-12-07')").await;
    assert_eq!(session.must("table bill").await, 6);
    session.must("alter table bill drop constraint fault").await;
    session.must("call bill('2026-12-11')").await;
    assert_eq!(session.must("table bill").await, 11);
    assert_eq!(session.must("select distinct day from bill").await, 11);
}
