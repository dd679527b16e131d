//! README.md: its commands in the shell.

use crate::{
    support::{Backend, ports::Port},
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
