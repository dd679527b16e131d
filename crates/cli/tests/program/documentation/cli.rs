//! The examples of docs/clients/cli.md have the output on the page. The tables of docs/reference/commands.md
//! are generated from the program's help.

use testkit::manual::assert_up_to_date;

use super::run;
use crate::terminal::Terminal;

const CLI_PAGE: &str = include_str!("../../../../../docs/clients/cli.md");
const COMMANDS_PAGE: &str = include_str!("../../../../../docs/reference/commands.md");

#[tokio::test]
async fn every_example_has_the_output_on_the_page() {
    let terminal = Terminal::with_gateway(&[]).await;
    run(
        CLI_PAGE,
        &terminal,
        "http://127.0.0.1:7411",
        terminal.variable("FENCEGATE_GATEWAY"),
    );
}

/// Returns the verbs in the help of the program, which has them in groups, or of another verb.
fn verbs(help: &str) -> impl Iterator<Item = &str> {
    let is_of_program = help.contains("Usage: fencegate <COMMAND>");
    let start = if is_of_program {
        "<COMMAND>\n"
    } else {
        "Commands:\n"
    };
    let list = help.split(start).nth(1).unwrap_or_default();
    let lines = list.lines().take_while(move |line| match is_of_program {
        true => *line != "Options:",
        false => !line.is_empty(),
    });
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !["", "help"].contains(name))
}

/// Returns the table's row for a command, or the rows for its subcommands. If the page links a command to its
/// guide, the row keeps that link.
fn command_rows(terminal: &Terminal, command: &str) -> String {
    let help = terminal.run(&format!("{command} -h"));
    if verbs(&help).next().is_some() {
        return verbs(&help)
            .map(|verb| command_rows(terminal, &format!("{command} {verb}")))
            .collect();
    }
    let summary = help.split("\n\n").next().unwrap().replace('\n', " ");
    let name = format!("`{command}`");
    let link_start = format!("[{name}](");
    let link = COMMANDS_PAGE
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next())
        .find(|cell| cell.starts_with(&link_start));
    let first_cell = link.unwrap_or(name.as_str());
    format!("| {first_cell} | {summary} |\n")
}

/// Returns the rows of the table that `fencegate help TOPIC` prints, as Markdown. A variable that stands for
/// a flag gets only the name of that flag.
fn topic_rows(terminal: &Terminal, topic: &str) -> String {
    let help = terminal.run(&format!("fencegate help {topic}"));
    let mut rows = String::new();
    for line in help.lines().skip(1).take_while(|line| !line.is_empty()) {
        let (name, meaning) = line.split_once(' ').unwrap();
        let meaning = meaning.trim();
        let cell = match meaning.split_once(": ") {
            Some((flag, _)) if flag.starts_with("--") => format!("`{flag}`"),
            _ => meaning.to_owned(),
        };
        rows += &format!("| `{name}` | {cell} |\n");
    }
    rows
}

#[test]
fn reference_has_every_command_variable_and_exit_status() {
    let terminal = Terminal::new();

    let rows = command_rows(&terminal, "fencegate");
    assert!(rows.contains("`fencegate lease acquire`"), "{rows}");
    let table = format!("| command | purpose |\n| --- | --- |\n{rows}");
    assert_up_to_date("docs/reference/commands.md", "commands", &table);

    let rows = topic_rows(&terminal, "environment");
    let table = format!("| variable | stands for |\n| --- | --- |\n{rows}");
    assert_up_to_date("docs/reference/commands.md", "variables", &table);

    let rows = topic_rows(&terminal, "exit-status");
    assert!(rows.starts_with("| `0` | success |"), "{rows}");
    let table = format!("| status | meaning |\n| --- | --- |\n{rows}");
    assert_up_to_date("docs/reference/commands.md", "exit statuses", &table);
}

#[test]
fn every_variable_is_on_the_page() {
    let terminal = Terminal::new();
    let variables = terminal.run("fencegate help environment");
    let names: Vec<_> = variables
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert!(names.contains(&"FENCEGATE_STORE"), "{variables}");
    for name in names.iter().filter(|name| name.starts_with("FENCEGATE_")) {
        assert!(COMMANDS_PAGE.contains(&format!("`{name}`")), "{name}");
    }
}
