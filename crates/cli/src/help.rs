//! Help texts: groups of commands, examples for each command, and topics.

use std::fmt::Write;

use clap::{Arg, ArgAction, Command, builder::Styles};

use crate::{exit_status::MEANINGS, output::table};

/// Commands that protect a table, in order. Clap wraps longer lines than the terminal has, and a wrapped
/// command cannot be copied. So all examples fit into 80 columns.
pub const FIRST_STEPS: &str = "  \
  fencegate migrate                          # sets up Postgres at DATABASE_URL
  fencegate protect invoice --fence billing  # only its holder writes to invoice
  fencegate run billing -- ./bill.sh         # runs a program as that holder";

const GATEWAY_STEPS: &str = "\
First steps, with the Postgres in DATABASE_URL and locks in etcd:
  fencegate serve --migrate --locks etcd://localhost:2379 \\
    --table invoice:fence=billing";

const VERB_GROUPS: [(&str, &[&str]); 6] = [
    ("Gateway", &["serve", "config", "key"]),
    ("Locks", &["run", "lease", "status", "history", "reopen"]),
    (
        "Tables in Postgres",
        &["migrate", "protect", "unprotect", "rejections", "uninstall"],
    ),
    (
        "Records that are stored under a lock",
        &["write", "read", "check"],
    ),
    ("See for yourself", &["demo", "prove"]),
    ("This installation", &["doctor", "completions", "man"]),
];

/// Two example command lines for each command without subcommands, which its help shows.
const VERB_EXAMPLES: &str = include_str!("examples.txt");

/// Returns the command line with its help texts.
pub fn command() -> Command {
    let command = crate::command();
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}{{options}}{{after-help}}",
        format_groups(&command)
    );
    with_examples(command, "")
        .help_template(template)
        .after_help(format!(
            "{GATEWAY_STEPS}\n\nOr, for a script that connects to Postgres:\n{FIRST_STEPS}\n\n\
             More: fencegate help COMMAND, environment or exit-status"
        ))
}

fn format_groups(command: &Command) -> String {
    let (styles, mut text) = (Styles::default(), String::new());
    let (heading, literal) = (styles.get_header(), styles.get_literal());
    for (group, verbs) in VERB_GROUPS {
        let _ = writeln!(text, "{heading}{group}:{heading:#}");
        for verb in verbs.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = verb.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(text, "  {literal}{:<13}{literal:#}{about}", verb.get_name());
        }
        text.push('\n');
    }
    let _ = writeln!(text, "{heading}Options:{heading:#}");
    text
}

/// Adds the examples of each command to its help. `path` is the command's full name, such as `lease acquire`.
fn with_examples(command: Command, path: &str) -> Command {
    let examples: String = examples(path).map(|example| format!("\n  {example}")).collect();
    let command = if command.has_subcommands() {
        command
    } else {
        let notes = command.get_after_help().map(|notes| format!("\n\n{notes}"));
        command.after_help(format!("Examples:{examples}{}", notes.unwrap_or_default()))
    };
    let command = command.mut_args(|arg| {
        // Manual pages have only the long help of arguments that the short help leaves out.
        let help = arg
            .get_long_help()
            .or(arg.get_help())
            .cloned()
            .unwrap_or_default();
        // `fencegate help environment` lists the variables.
        arg.hide_env(true).long_help(help)
    });
    let help = if command.get_arguments().any(Arg::is_hide_short_help_set) {
        format!("Print help; `fencegate help {path}` has all options")
    } else {
        "Print help".into()
    };
    let help = Arg::new("help")
        .short('h')
        .long("help")
        .action(ArgAction::HelpShort)
        .help(help)
        .help_heading(None);
    let command = command.disable_help_flag(true).arg(help);
    command.mut_subcommands(|verb| {
        let path = format!("{path} {}", verb.get_name());
        with_examples(verb, path.trim_start())
    })
}

/// Returns the examples of the command with this full name.
fn examples(path: &str) -> impl Iterator<Item = &'static str> {
    VERB_EXAMPLES.lines().filter(move |example| {
        let arguments = example
            .strip_prefix("fencegate ")
            .and_then(|line| line.strip_prefix(path));
        arguments.is_some_and(|arguments| arguments.is_empty() || arguments.starts_with(' '))
    })
}

/// Returns the text of `fencegate help TOPIC`, or `None` if there is no such topic.
pub fn topic(name: &str) -> Option<String> {
    match name {
        "environment" => Some(environment()),
        "exit-status" | "exit" => Some(table(["STATUS", "MEANING"], exit_statuses())),
        _ => None,
    }
}

/// Returns the rows of the table of exit statuses.
fn exit_statuses() -> impl Iterator<Item = [String; 2]> {
    MEANINGS
        .into_iter()
        .map(|(status, meaning)| [status.to_string(), meaning.to_owned()])
}

/// Variables that have no flag.
const OTHER_VARIABLES: [[&str; 2]; 4] = [
    [
        "DATABASE_URL",
        "the database, if --store and FENCEGATE_STORE name none",
    ],
    ["FENCEGATE_API_KEY", "the API key or JWT for the gateway"],
    [
        "FENCEGATE_LOG",
        "the log filter, such as info,sqlx=warn; the default is RUST_LOG",
    ],
    [
        "FENCING_TOKEN",
        "the token, if neither --token nor --token-file is given",
    ],
];

fn environment() -> String {
    let mut rows = OTHER_VARIABLES.map(|row| row.map(str::to_owned)).to_vec();
    add_variables(&crate::command(), &mut rows);
    rows.sort();
    rows.dedup();
    format!(
        "{}\n\nA flag overrides its variable, and an empty variable counts as unset. All flags of `serve` have \
            variables, too: FENCEGATE_MAX_VALUE for --max-value.",
        table(["VARIABLE", "STANDS FOR"], rows)
    )
}

/// Adds the variables of all commands except `serve` and `config`, whose settings are in
/// docs/reference/configuration.md.
fn add_variables(command: &Command, rows: &mut Vec<[String; 2]>) {
    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
        if let (Some(variable), Some(flag)) = (arg.get_env(), arg.get_long()) {
            let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
            rows.push([
                variable.to_string_lossy().into_owned(),
                format!("--{flag}: {help}"),
            ]);
        }
    }
    let verbs = command.get_subcommands();
    verbs
        .filter(|verb| !["serve", "config"].contains(&verb.get_name()))
        .for_each(|verb| add_variables(verb, rows));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the full names of all commands that have no subcommands.
    fn verbs(command: &Command, path: &str) -> Vec<String> {
        let visible = command.get_subcommands().filter(|verb| !verb.is_hide_set());
        let inner: Vec<_> = visible
            .flat_map(|verb| verbs(verb, format!("{path} {}", verb.get_name()).trim_start()))
            .collect();
        if inner.is_empty() {
            vec![path.to_owned()]
        } else {
            inner
        }
    }

    #[test]
    fn every_verb_is_in_one_group_and_has_examples() {
        let command = super::super::command();
        let names = |command: &Command| -> Vec<_> {
            let visible = command.get_subcommands().filter(|verb| !verb.is_hide_set());
            visible.map(|verb| verb.get_name().to_owned()).collect()
        };
        let (mut expected, mut grouped) = (
            names(&command),
            VERB_GROUPS
                .iter()
                .flat_map(|(_, verbs)| *verbs)
                .map(|verb| verb.to_string())
                .collect::<Vec<_>>(),
        );
        expected.sort();
        grouped.sort();
        assert_eq!(grouped, expected);
        for verb in verbs(&command, "") {
            assert_eq!(examples(&verb).count(), 2, "{verb}");
        }
    }

    #[test]
    fn every_exit_status_is_documented() {
        let documented: Vec<u8> = exit_statuses()
            .map(|[status, _]| status.parse().unwrap())
            .collect();
        assert_eq!(documented, [0, 1, 2, 3, 4, 66, 69, 73, 74, 75, 76, 77, 126, 127]);
    }

    #[test]
    fn exit_statuses_have_no_markdown() {
        let text = topic("exit-status").unwrap();
        assert!(!text.contains(['`', '[', '|']), "{text}");
    }

    #[test]
    fn examples_are_valid_command_lines() {
        for example in VERB_EXAMPLES.lines() {
            let words = example.split(" > ").next().unwrap().split(' ');
            if let Err(error) = command().try_get_matches_from(words) {
                panic!("{example}: {error}");
            }
        }
    }
}
