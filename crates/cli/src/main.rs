//! The CLI `fencegate`. `commands` has a file for each command, and `args` has the groups of arguments.
//!
//! An error is reported as one line on standard error that names the next step, and each kind of error has
//! its own exit status. URLs of databases and lock services are never printed, because they may contain
//! passwords. Tokens are printed only by the commands whose purpose that is.

#![deny(unsafe_code)]
#![warn(clippy::match_bool)]

mod args;
mod backend;
mod commands;
mod demo;
mod doctor;
mod early_exit;
mod environment;
mod error_messages;
mod error_output;
mod exit_status;
mod help;
mod input;
mod logging;
mod opentelemetry;
mod output;
mod process;
mod protection;
mod prove;
mod run;
mod runtime;
mod schema;
mod service_log;
mod settings;
mod small_limit;
mod values;

use std::{io::IsTerminal, process::ExitCode, sync::LazyLock};

use clap::{
    Command, CommandFactory, FromArgMatches, Parser,
    error::{ContextKind, ContextValue},
};

use commands::Verb;
use exit_status::ExitStatus;
use fencegate::internal::database::sqlite;
use settings::Settings;

/// The CLI uses mimalloc, because a request allocates hundreds of small blocks, and several threads free
/// them. The library sets no allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    let otel = if cfg!(feature = "otel") { ", otel" } else { "" };
    let version = env!("CARGO_PKG_VERSION");
    format!("{version}\nfeatures: etcd, zookeeper, redis, postgres, sqlite{otel}")
});

/// Makes Postgres refuse the writes of a process that has lost its lock
#[derive(Parser)]
#[command(name = "fencegate", version, long_version = LONG_VERSION.as_str(), max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

/// Returns the definition of the command line. Each flag that is marked with `env` gets a variable named
/// after it, such as `FENCEGATE_MAX_VALUE` for `--max-value`.
fn command() -> Command {
    fn name_variables(command: Command) -> Command {
        let command = command.mut_args(|arg| match (arg.get_env(), arg.get_long()) {
            (Some(_), Some(flag)) => {
                let variable = format!("FENCEGATE_{}", flag.to_uppercase().replace('-', "_"));
                arg.env(variable)
            }
            _ => arg,
        });
        command.mut_subcommands(name_variables)
    }
    name_variables(Cli::command())
}

/// Exit status after an invalid command line.
const USAGE_STATUS: u8 = 2;

fn main() -> ExitCode {
    environment::remove_empty_variables();
    let line: Vec<_> = std::env::args_os().collect();
    let words: Vec<_> = line.iter().skip(1).map(|word| word.to_string_lossy()).collect();
    match &words[..] {
        [] => {
            let steps = help::FIRST_STEPS;
            eprintln!(
                "See it in five seconds:\n  fencegate demo\n\nThen protect a table of yours:\n{steps}\n\nAll \
                 commands: fencegate --help"
            );
            return ExitCode::from(USAGE_STATUS);
        }
        [help, topic] if help == "help" => {
            if let Some(text) = help::topic(topic) {
                println!("{text}");
                return ExitCode::SUCCESS;
            }
        }
        _ => {}
    }
    let settings = Settings::read(help::command(), &line).unwrap_or_else(|mut error| {
        let has_separator = words.iter().any(|word| word == "--");
        let names_fence = words
            .iter()
            .any(|word| word.starts_with("--fence"));
        let is_optional_mode = words
            .iter()
            .any(|word| word.starts_with("--all-tables") || word == "optional" || word == "--mode=optional");
        // An address may contain a password.
        let is_address = hide_address(&mut error, ContextKind::InvalidArg)
            || hide_address(&mut error, ContextKind::InvalidSubcommand);
        hide_address(&mut error, ContextKind::InvalidValue);
        let tip = match words.first().map(|verb| &**verb) {
            Some("run") if !has_separator => {
                "write -- before the command: fencegate run billing -- ./bill.sh"
            }
            Some("prove") if !has_separator => "write -- before the command: fencegate prove -- ./bill.sh",
            Some("protect") if is_optional_mode => {
                "name one table, or a schema: fencegate protect --all-tables public --mode optional"
            }
            Some("protect") if !names_fence => "name the fence: fencegate protect invoice --fence billing",
            Some("lock" | "exec") => {
                "to run a command while a lock is held: fencegate run billing -- ./bill.sh"
            }
            Some("unlock" | "release" | "force-release") => {
                error.remove(ContextKind::SuggestedSubcommand);
                "to free a fence that another client holds: fencegate lease release billing --force --reason TEXT"
            }
            Some("acquire" | "renew") => {
                error.remove(ContextKind::SuggestedSubcommand);
                "put `lease` first: fencegate lease acquire billing, fencegate lease renew billing"
            }
            Some("serve") if is_about_listening(&error) => {
                error.remove(ContextKind::SuggestedArg);
                "name the address and the port with --listen: fencegate serve --listen 127.0.0.1:7411"
            }
            Some("serve") if is_about_fence(&error) => {
                // Both would suggest --fence-keep.
                error.remove(ContextKind::SuggestedArg);
                error.remove(ContextKind::Usage);
                "name the fence after its table: fencegate serve --table invoice:fence=billing"
            }
            _ if is_address => "name the database in DATABASE_URL, or with --store",
            _ => "",
        };
        if !tip.is_empty() {
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        error.exit()
    });
    if let Some(fence) = settings.fence()
        && let Some(usual) = fence.usual_spelling()
    {
        output::note(&format!(
            "{:?} and {usual:?} are different locks: the names differ in surrounding spaces or in Unicode \
             form",
            fence.as_str()
        ));
    }
    let cli = Cli::from_arg_matches(&settings.matches).unwrap_or_else(|error| error.exit());
    if matches!(cli.verb, Verb::Run(_)) {
        environment::ignore_read_only_options();
        error_output::stop_blocking();
    }
    let status = runtime::start(&cli.verb).block_on(async {
        sqlite::keep_files_open();
        let status = run_verb(cli.verb, &settings).await;
        sqlite::close_files().await;
        status
    });
    error_output::wait_until_written();
    status
}

async fn run_verb(verb: Verb, settings: &Settings) -> ExitCode {
    let _traces = logging::start(verb.log_filter());
    let checks_settings = matches!(verb, Verb::Serve(_) | Verb::Doctor(_) | Verb::Config(_));
    let warnings = if checks_settings || std::io::stderr().is_terminal() {
        settings.variable_warnings()
    } else {
        // A script may have variables of its own, and cron mails all output.
        settings.missing_server_warnings()
    };
    for warning in warnings {
        if matches!(verb, Verb::Serve(_)) {
            tracing::warn!("{warning}");
        } else {
            output::note(&warning);
        }
    }
    match verb.run(settings).await {
        Ok(status) => status,
        Err(error) => {
            output::note(&error_messages::explain(&error, settings).await);
            ExitStatus::of(&error).into()
        }
    }
}

/// Returns whether an error rejects a flag that other servers have in place of `--listen`.
fn is_about_listening(error: &clap::Error) -> bool {
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    matches!(flag.as_deref(), Some("--port" | "-p" | "--host" | "--bind"))
}

/// Returns whether an error rejects a flag with which `protect` names a table's fence.
fn is_about_fence(error: &clap::Error) -> bool {
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    matches!(
        flag.as_deref(),
        Some("--fence" | "--fence-column" | "--fence-prefix")
    )
}

/// Hides an address in clap's error, because it may contain a password. Returns whether there was an address.
fn hide_address(error: &mut clap::Error, kind: ContextKind) -> bool {
    let Some(ContextValue::String(word)) = error.get(kind) else {
        return false;
    };
    let is_address = word.contains("://") || word.contains("password=");
    if is_address {
        error.insert(kind, ContextValue::String("URL".into()));
    }
    is_address
}

/// Exits with a usage error, as clap does for an invalid command line. The message should say what to write
/// instead.
fn usage_error(message: &str) -> ! {
    let kind = clap::error::ErrorKind::MissingRequiredArgument;
    clap::Error::raw(kind, format!("{message}\n")).exit()
}

/// Returns the user and the host, which the database stores with a forced release or a refused write.
fn user_and_host() -> String {
    let user =
        std::env::var("USER").unwrap_or_else(|_| format!("user {}", rustix::process::geteuid().as_raw()));
    format!("{user} on {}", host())
}

fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
