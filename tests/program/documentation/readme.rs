//! README.md: its commands in the shell.

use crate::{
    support::{Backend, Postgres, Session, ports::Port},
    terminal::Terminal,
};

/// Returns the block in this language that contains `part`.
fn block(language: &str, part: &str) -> &'static str {
    let page = include_str!("../../../README.md");
    let blocks = page
        .split(&format!("```{language}\n"))
        .skip(1)
        .collect::<Vec<_>>();
    let mut blocks = blocks.into_iter().filter_map(|rest| rest.split("```").next());
    let found = blocks.find(|block| block.contains(part));
    found.unwrap_or_else(|| panic!("no {language} block has {part}"))
}

#[tokio::test]
async fn late_write_over_http_is_refused() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    for statement in block("sh", "create table").split('\'').skip(1).step_by(2) {
        session.must(statement).await;
    }
    let table = block("sh", "fencegate serve").split_whitespace().last().unwrap();
    let terminal = Terminal::with_gateway_on(&backend.url, &["--table", table]).await;
    let gateway = terminal.variable("FENCEGATE_GATEWAY");
    super::run(
        include_str!("../../../README.md"),
        &terminal,
        "http://127.0.0.1:7411",
        gateway,
    );
    assert_eq!(session.text("select paid from invoice").await, "t");
}

#[tokio::test]
async fn example_over_http_says_that_etcd_is_down() {
    let unused_port = Port::reserve();
    let locks = format!("etcd://127.0.0.1:{}", unused_port.number());
    let terminal = Terminal::with_gateway(&["--locks", &locks]).await;
    let examples = super::examples(include_str!("../../../README.md"));
    let first_lease = examples
        .iter()
        .position(|example| example.command.contains("/lease"))
        .unwrap();
    let commands: Vec<_> = examples[..=first_lease]
        .iter()
        .map(|example| &*example.command)
        .collect();
    let script = commands
        .join("\n")
        .replace("http://127.0.0.1:7411", terminal.variable("FENCEGATE_GATEWAY"));
    let output = terminal.run(&format!("exec 2>&1\n{script}"));
    assert!(output.contains("The lock service is unavailable"), "{output}");
}

#[tokio::test]
async fn protected_table_is_written_under_the_lock_only() {
    let (server, mut terminal) = (Postgres::start().await, Terminal::new());
    let mut session = Session::open(&server.url()).await;
    session
        .must("create table invoice (id int, paid bool); insert into invoice values (7, false)")
        .await;
    let commands = block("sh", "fencegate protect").replace("postgres://localhost/app", &server.url());
    // Only the last command fails.
    let error = terminal.fail(1, &format!("set -e\n{commands}"));
    assert!(error.starts_with(block("text", "has no token")), "{error}");
    terminal.set("DATABASE_URL", &server.url());
    assert_eq!(session.text("select paid from invoice").await, "t");
    for command in ["--mode report", "fencegate unprotect invoice"] {
        assert!(include_str!("../../../README.md").contains(command));
    }
    terminal.run(
        "fencegate protect invoice --fence billing --mode report
        psql $DATABASE_URL -c 'update invoice set paid = false'
        fencegate status | grep 'billing (table public.invoice)'
        fencegate unprotect invoice",
    );
}
