//! docs/cli.md: it has all verbs and variables, and its examples have the output on the page.

use testkit::manual::assert_up_to_date;

use super::run;
use crate::terminal::Terminal;

const CLI_PAGE: &str = include_str!("../../../../../docs/cli.md");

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

/// Returns the table's row for a command, or the rows for its subcommands. The last column is not generated,
/// and keeps the text that the page has.
fn command_rows(terminal: &Terminal, command: &str) -> String {
    let help = terminal.run(&format!("{command} -h"));
    if verbs(&help).next().is_some() {
        return verbs(&help)
            .map(|verb| command_rows(terminal, &format!("{command} {verb}")))
            .collect();
    }
    let summary = help.split("\n\n").next().unwrap().replace('\n', " ");
    let first_cell = format!("| `{command}` |");
    let old_row = CLI_PAGE.lines().find_map(|line| line.strip_prefix(&first_cell));
    let details = old_row.and_then(|row| row.split('|').nth(1)).unwrap_or(" ");
    format!("{first_cell} {summary} |{details}|\n")
}

#[test]
fn every_command_is_in_the_table() {
    let rows = command_rows(&Terminal::new(), "fencegate");
    assert!(rows.contains("`fencegate lease acquire`"), "{rows}");
    let table = format!("| command | purpose | details |\n| --- | --- | --- |\n{rows}");
    assert_up_to_date("docs/cli.md", "commands", &table);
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
        assert!(CLI_PAGE.contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
fn page_has_the_exit_statuses_of_the_program() {
    let table = include_str!("../../../src/exit_statuses.md");
    assert!(
        CLI_PAGE.contains(table),
        "copy crates/cli/src/exit_statuses.md into docs/cli.md"
    );
}
