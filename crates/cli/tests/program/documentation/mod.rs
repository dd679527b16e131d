//! Commands on the pages: they have the output that the page shows.

mod application_tests;
mod changelog;
mod cli;
mod external_locks;
mod how_to;
mod http;
mod length;
mod links;
mod migrations;
mod protected_tables;
mod readme;
mod recipes;
mod rust;
mod sql;
mod sql_reference;
mod troubleshooting;
mod tutorial;
mod tutorial_curl;
mod unchanged_job;

use regex::Regex;

use crate::terminal::Terminal;

/// Debian's own Python is too old for the client. `tools/build python` installs this one's drivers.
const PYTHON: &str = concat!(env!("CARGO_WORKSPACE_DIR"), "/target/venv/bin/python");
const PYTHON_CLIENT: &str = concat!(env!("CARGO_WORKSPACE_DIR"), "/clients/python");

/// A command in a `console` block of a page, and its output.
struct Example {
    command: String,
    output: String,
}

fn examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let blocks = page.split("```console\n").skip(1);
    for line in blocks.flat_map(|block| block.split("```").next().unwrap().lines()) {
        match (line.strip_prefix("$ "), examples.last_mut()) {
            (_, Some(last)) if last.output.is_empty() && is_continued(&last.command) => {
                last.command.push('\n');
                last.command.push_str(line);
            }
            (None, Some(last)) => last.output += &format!("{line}\n"),
            (command, _) => examples.push(Example {
                command: command.unwrap().into(),
                output: String::new(),
            }),
        }
    }
    examples
}

/// Whether the next line belongs to the command: to its here-document, a quoted string, or after a backslash.
fn is_continued(command: &str) -> bool {
    match command.lines().next().unwrap().split_once("<<'") {
        Some((_, end)) => command.lines().next_back().unwrap() != end.trim_end_matches('\''),
        None => command.ends_with('\\') || command.matches('\'').count() % 2 == 1,
    }
}

/// Runs all commands of a page in one shell, and compares their output with the page, which has `shown` in place of
/// `address`.
#[track_caller]
fn run(page: &str, terminal: &Terminal, shown: &str, address: &str) {
    let examples = examples(page);
    assert!(!examples.is_empty());
    let end = "-- end of an example --";
    let commands = examples
        .iter()
        .map(|example| format!("{}\necho '{end}'\n", example.command));
    let script = format!("exec 2>&1\n{}", commands.collect::<String>());
    let text = terminal
        .run(&script.replace(shown, address))
        .replace(address, shown);
    let outputs: Vec<&str> = text.split(&format!("{end}\n")).collect();
    assert_eq!(outputs.len(), examples.len() + 1, "{text}");
    for (example, output) in examples.iter().zip(outputs) {
        assert_eq!(
            normalize(output),
            normalize(&example.output),
            "$ {}\n{output}",
            example.command
        );
    }
}

/// Replaces values that differ between runs, and removes white space, so that a page may wrap lines.
fn normalize(text: &str) -> String {
    let patterns = [
        (r"\d{4}-\d\d-\d\d[T ][0-9:.]+(Z|\+00)", "TIME"),
        (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UUID"),
        (r"[0-9a-f]{32}", "SECRET"),
        (r"\b(\d+(ms|us|s|m)\b ?)+", "DURATION"),
        // Versions of records.
        (r"\b\d{15,19}\b", "VERSION"),
        (r"postgres \w+ at [\w.:]+|sqlite file [\w./-]+", "DATABASE"),
        (r#""(id|count|next)":"?\d+"?"#, "\"$1\":NUMBER"),
        (r#""(expires_in_ms|late_ms|waited_ms)":\d+"#, "\"$1\":NUMBER"),
        (r"id: [0-9a-f]{8}-", "id: LISTENER-"),
        (r"\s+", ""),
    ];
    patterns.iter().fold(text.to_owned(), |text, (pattern, with)| {
        Regex::new(pattern)
            .unwrap()
            .replace_all(&text, *with)
            .into_owned()
    })
}
