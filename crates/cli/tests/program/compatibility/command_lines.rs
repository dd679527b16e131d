//! The program has the commands, flags, settings and variables that the last release documented.

use regex::Regex;

use super::LAST_RELEASE;
use crate::terminal::Terminal;

/// Returns the flags that the help of a command describes.
fn flags_of(terminal: &Terminal, command: &str) -> Vec<String> {
    let help = terminal.run(&format!("fencegate help {command}"));
    let flag = Regex::new(r"(?m)^ {2,6}(?:-\w, )?(--[a-z-]+)").unwrap();
    flag.captures_iter(&help)
        .map(|found| found[1].to_owned())
        .collect()
}

#[test]
fn commands_have_their_flags() {
    let terminal = Terminal::new();
    let mut missing = Vec::new();
    for line in LAST_RELEASE.read("commands.txt").lines() {
        let (command, documented) = line.split_once(':').unwrap();
        let flags = flags_of(&terminal, command);
        for flag in documented.split_whitespace() {
            if !flags.contains(&flag.to_owned()) {
                missing.push(format!("{command} {flag}"));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
    // The help does not list this alias of `--store`.
    terminal.run("fencegate migrate --database sqlite:locks.db && test -f locks.db");
}

#[test]
fn settings_are_accepted_in_the_file_as_variables_and_as_flags() {
    let terminal = Terminal::new();
    let file = LAST_RELEASE.path("fencegate.toml").display().to_string();
    let serve_flags = flags_of(&terminal, "serve");
    let settings = LAST_RELEASE.read("fencegate.toml");
    let mut variables = String::new();
    let mut flags = String::new();
    let mut sources = Vec::new();
    for (key, value) in settings.lines().map(|line| line.split_once(" = ").unwrap()) {
        let variable = format!("FENCEGATE_{}", key.to_uppercase());
        let flag = format!("--{}", key.replace('_', "-"));
        assert!(serve_flags.contains(&flag), "serve lacks {flag}");
        variables += &format!("{variable}={value} ");
        flags += &format!("{flag}={value} ");
        sources.extend([file.clone(), variable, flag].map(|source| (format!("{key} = "), source)));
    }
    let printed = terminal.run(&format!(
        "set -e
        fencegate config print --config '{file}'
        {variables} fencegate config print
        fencegate config print {flags}"
    ));
    for (key, source) in sources {
        let is_set = |line: &str| line.starts_with(&key) && line.ends_with(&source);
        assert!(printed.lines().any(is_set), "{key}{source}\n{printed}");
    }
}

#[test]
fn variables_are_read_and_set() {
    let terminal = Terminal::new();
    let read = terminal.run("fencegate help environment");
    let set = terminal.run("fencegate run nightly --store sqlite:locks.db -- env");
    for line in LAST_RELEASE.read("variables.txt").lines() {
        let (kind, names) = line.split_once(": ").unwrap();
        let listing = if kind == "read" { &read } else { &set };
        for name in names.split(' ') {
            let is_listed = |line: &str| line.split([' ', '=']).next() == Some(name);
            assert!(listing.lines().any(is_listed), "{name} is not {kind}");
        }
    }
}
