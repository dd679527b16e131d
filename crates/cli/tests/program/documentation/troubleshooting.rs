//! docs/operations/troubleshooting.md: each heading is a message that the product prints.

use fencegate::Lease;
use regex::Regex;
use testkit::{Backend, ports::Port};

use crate::terminal::Terminal;

const MISTAKES: &str = concat!(
    env!("CARGO_WORKSPACE_DIR"),
    "/crates/cli/tests/program/documentation/troubleshooting.sh"
);

/// Returns a pattern for each message. `...` stands for a part that varies.
fn messages() -> Vec<Regex> {
    let page = concat!(env!("CARGO_WORKSPACE_DIR"), "/docs/operations/troubleshooting.md");
    let page = std::fs::read_to_string(page).unwrap();
    let headings = page.lines().filter_map(|line| line.strip_prefix("### "));
    let patterns = headings.map(|heading| regex::escape(heading.trim_matches('`')).replace(r"\.\.\.", ".+"));
    patterns.map(|pattern| Regex::new(&pattern).unwrap()).collect()
}

#[tokio::test]
async fn every_message_on_the_page_is_printed() {
    let mut backend = Backend::postgres().await;
    let create = "create table invoice (id int primary key)";
    backend.session().await.must(create).await;
    let mut terminal = Terminal::with_gateway_on(&backend.url, &["--table", "invoice:fence=billing"]).await;
    let unused_port = Port::reserve();
    terminal.set("DATABASE_URL", &backend.url);
    terminal.set("PYTHON", super::PYTHON);
    terminal.set("PYTHONPATH", super::PYTHON_CLIENT);
    terminal.set("NO_SERVER", &format!("127.0.0.1:{}", unused_port.number()));
    let mut printed = terminal.run(&format!("sh '{MISTAKES}'"));

    let pool = backend.pool();
    let forget_commit = async |lease: &Lease| lease.complete(&mut lease.begin(&pool).await?).await;
    let forgotten = backend.locks.once_for("daily", "2026-12-26", forget_commit).await;
    printed += &forgotten.unwrap_err().to_string();

    let token = backend.session().await.take("restarted").await.expose();
    backend.postgres.as_mut().unwrap().restart().await;
    let enter = format!("begin; select fencegate.enter('restarted', '{token}')");
    printed += &terminal.fail(1, &format!("psql -X $DATABASE_URL -c \"{enter}\""));

    let mut missing = messages();
    assert!(missing.len() > 10, "{missing:?}");
    missing.retain(|message| !message.is_match(&printed));
    assert!(missing.is_empty(), "{missing:#?} not in:\n{printed}");
}
