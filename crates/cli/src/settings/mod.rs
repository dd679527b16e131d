//! Settings. A flag overrides an environment variable, which overrides a key in `fencegate.toml`, which
//! overrides the default.
//!
//! A setting is a flag that has an environment variable. Its key is its name: `max_value` for `--max-value`
//! and `FENCEGATE_MAX_VALUE`. Commands that have the flag `--config` read the file. The values from the file
//! and from the variables become the defaults of the flags.

mod file;
mod variables;

use std::{collections::BTreeMap, ffi::OsString, path::PathBuf};

use clap::{
    Arg, ArgAction, ArgMatches, Command,
    builder::{BoolishValueParser, OsStr, Resettable},
    error::{Error, ErrorKind},
    parser::ValueSource,
};
use fencegate::{FenceName, internal::text};

use crate::values::may_have_password;

/// The flag that names the file.
const CONFIG_FLAG: &str = "config";

/// The command line, combined with the environment and the settings file.
pub struct Settings {
    pub matches: ArgMatches,
    /// The settings file, if the command reads one and it exists.
    pub file: Option<PathBuf>,
    given: GivenValues,
    command: Command,
}

/// The settings from the environment and the settings file. Maps each key to its values, of which a list has
/// several, and to the variable or the file that they come from.
type GivenValues = BTreeMap<String, (Vec<String>, String)>;

/// A setting with its value, and where that value comes from.
pub struct EffectiveSetting {
    pub key: String,
    /// The values, of which a list has several. `None` if the setting is unset.
    pub values: Option<Vec<String>>,
    pub source: String,
    pub is_secret: bool,
    pub is_list: bool,
}

impl Settings {
    /// Parses the command line, and reads the file that it or the environment names. Like clap, it also
    /// returns an error for `--help` and `--version`.
    pub fn read(command: Command, line: &[OsString]) -> Result<Self, Error> {
        let command = with_switch_values(command);
        let (mut file, mut given) = (None, GivenValues::new());
        // Errors in the command line are reported by the second pass, which knows the other values.
        let first_pass = with_given_values(command.clone(), &given)
            .ignore_errors(true)
            .try_get_matches_from(line);
        if let Ok(matches) = first_pass {
            let (verb, matches) = innermost(&command, &matches);
            let is_given = |id| {
                matches.try_contains_id(id).is_ok()
                    && matches.value_source(id) == Some(ValueSource::CommandLine)
            };
            // `doctor` checks a gateway and its servers at once.
            let names_servers = verb.get_name() != "doctor" && (is_given("store") || is_given("locks"));
            if is_given("gateway") && names_servers {
                return Err(invalid("--gateway cannot be combined with --store or --locks"));
            }
            if reads_file(verb) {
                let path = matches
                    .get_one::<PathBuf>(CONFIG_FLAG)
                    .filter(|path| !path.as_os_str().is_empty());
                // This command's own settings come first, because `doctor` accepts more values than `serve`.
                let settings = [all_settings(verb), all_settings(&command)].concat();
                let found = file::read(path.cloned(), &settings).map_err(|error| invalid(&error))?;
                if let Some((path, values)) = found {
                    (file, given) = (Some(path), values);
                }
            }
            for setting in verb.get_arguments().filter(|arg| is_setting(arg)) {
                if let Some(values) = read_variable(setting).map_err(|error| invalid(&error))? {
                    given.insert(key(setting), (values, variable(setting)));
                }
            }
            // A `--store` on the command line beats a gateway in the environment or in the file.
            if names_servers {
                given.remove("gateway");
            }
        }
        let matches = with_given_values(command.clone(), &given).try_get_matches_from(line)?;
        Ok(Self {
            matches,
            file,
            given,
            command,
        })
    }

    /// Returns the variable or the file that names the database, if the command line does not.
    pub fn database_source(&self) -> Option<String> {
        if self.database_argument().is_some() {
            return None;
        }
        let store = self.find("store").filter(|setting| !setting.is_empty())?;
        Some(store.source).filter(|source| !source.starts_with("--"))
    }

    /// Returns the URL of the command's database.
    pub fn database_url(&self) -> Option<String> {
        let store = || {
            self.find("store")
                .filter(|setting| !setting.is_empty())?
                .values?
                .pop()
        };
        let given = self.database_argument().cloned().or_else(store)?;
        Some(crate::values::url_source(&given).ok()?.url().to_owned())
    }

    /// Returns the argument of `migrate URL` or `status URL`.
    fn database_argument(&self) -> Option<&String> {
        let (_, matches) = innermost(&self.command, &self.matches);
        let argument = |id| matches.try_get_one::<String>(id).ok().flatten();
        argument("database").or(argument("subject").filter(|word| word.contains('/')))
    }

    /// Returns the `doctor` command line that checks the same servers.
    pub fn doctor_command(&self) -> String {
        let settings = ["store", "locks", "gateway"]
            .into_iter()
            .filter_map(|key| self.find(key));
        let flags = settings.filter(|setting| setting.source.starts_with("--"));
        flags.fold("fencegate doctor".into(), |command, setting| {
            let value = setting.values.unwrap_or_default().join(",");
            // A password belongs neither on the screen nor into logs.
            let value = if may_have_password(&value) {
                "URL".into()
            } else {
                text::shell_word(&value)
            };
            format!("{command} {} {value}", setting.source)
        })
    }

    /// Returns the fence that the command line names.
    pub fn fence(&self) -> Option<&FenceName> {
        let (_, matches) = innermost(&self.command, &self.matches);
        let named = ["fence", "fence_flag"].map(|id| matches.try_get_one(id).ok().flatten());
        named.into_iter().flatten().next()
    }

    /// Returns whether the command needs more than `usage` on the schema, if it connects to Postgres.
    pub fn needs_schema_owner(&self) -> bool {
        let (verb, matches) = innermost(&self.command, &self.matches);
        match verb.get_name() {
            "read" | "write" | "reopen" | "serve" | "prune" | "migrate" | "uninstall" => true,
            "release" => matches!(matches.try_get_one("force"), Ok(Some(true))),
            _ => false,
        }
    }

    fn find(&self, key: &str) -> Option<EffectiveSetting> {
        self.effective().into_iter().find(|setting| setting.key == key)
    }

    /// Returns all settings of the command.
    pub fn effective(&self) -> Vec<EffectiveSetting> {
        let (verb, matches) = innermost(&self.command, &self.matches);
        let settings = verb.get_arguments().filter(|arg| is_setting(arg));
        let effective = settings.map(|arg| {
            let (id, key) = (arg.get_id().as_str(), key(arg));
            let mut setting = EffectiveSetting {
                values: matches
                    .get_raw(id)
                    .map(|raw| raw.map(|value| value.to_string_lossy().into_owned()).collect()),
                source: match (matches.value_source(id), self.given.get(&key)) {
                    (Some(ValueSource::CommandLine), _) => {
                        format!("--{}", arg.get_long().unwrap_or_default())
                    }
                    (_, Some((_, source))) => source.clone(),
                    _ => "default".into(),
                },
                is_secret: arg.is_hide_env_values_set(),
                is_list: is_list(arg),
                key,
            };
            if setting.key == "store"
                && setting.is_empty()
                && let Some(url) = read_text_variable("DATABASE_URL")
            {
                (setting.values, setting.source) = (Some(vec![url]), "DATABASE_URL".into());
            }
            setting
        });
        effective.collect()
    }
}

impl EffectiveSetting {
    fn is_empty(&self) -> bool {
        self.values.iter().flatten().all(String::is_empty)
    }
}

fn invalid(message: &str) -> Error {
    Error::raw(ErrorKind::InvalidValue, format!("{message}\n"))
}

/// Returns the innermost subcommand that the command line names, with its matches.
fn innermost<'a>(command: &'a Command, matches: &'a ArgMatches) -> (&'a Command, &'a ArgMatches) {
    match matches
        .subcommand()
        .and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)))
    {
        Some((command, matches)) => innermost(command, matches),
        None => (command, matches),
    }
}

/// Lets switches have a value, so that `--migrate=false` can override the file.
fn with_switch_values(command: Command) -> Command {
    let command = command.mut_args(|arg| match arg.get_action() {
        ArgAction::SetTrue if is_setting(&arg) => arg
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_value("false")
            .default_missing_value("true")
            .value_parser(BoolishValueParser::new())
            .value_name("BOOL")
            .hide_possible_values(true)
            .hide_default_value(true),
        _ => arg,
    });
    command.mut_subcommands(with_switch_values)
}

/// Replaces the variables and the defaults of the settings by these values.
fn with_given_values(command: Command, given: &GivenValues) -> Command {
    let command = command.mut_args(|arg| match given.get(&key(&arg)) {
        _ if !is_setting(&arg) => arg,
        Some((values, _)) => arg.env(Resettable::<OsStr>::Reset).default_values(values.clone()),
        None => arg.env(Resettable::<OsStr>::Reset),
    });
    command.mut_subcommands(|command| with_given_values(command, given))
}

/// Returns the value of a variable, without the quotes and white space around it. An empty variable counts as
/// unset. A variable that is not UTF-8 still counts as set, because otherwise another database would be used.
pub fn read_text_variable(name: &str) -> Option<String> {
    let text = std::env::var_os(name)?;
    Some(text::unquote(&text.to_string_lossy()).to_owned()).filter(|text| !text.is_empty())
}

/// Reads and checks the variable of a setting. Errors name the variable, and never show its value, which may
/// be secret.
fn read_variable(setting: &Arg) -> Result<Option<Vec<String>>, String> {
    let name = variable(setting);
    let Some(text) = read_text_variable(&name) else {
        return Ok(None);
    };
    let values: Vec<_> = match setting.get_value_delimiter() {
        Some(delimiter) => text.split(delimiter).map(text::unquote).collect(),
        None => vec![text.as_str()],
    };
    let values = values.into_iter().map(str::to_owned).collect::<Vec<_>>();
    file::check(setting, &values).map_err(|error| {
        let stray = text::stray_character(&text).map(|character| format!("; it contains {character}"));
        format!("{name} is invalid{error}{}", stray.unwrap_or_default())
    })?;
    Ok(Some(values))
}

fn reads_file(command: &Command) -> bool {
    command.get_arguments().any(|arg| arg.get_id() == CONFIG_FLAG)
}

/// Returns the settings of all commands that read the file.
fn all_settings(command: &Command) -> Vec<&Arg> {
    let own = command
        .get_arguments()
        .filter(|arg| reads_file(command) && is_setting(arg));
    own.chain(command.get_subcommands().flat_map(all_settings))
        .collect()
}

fn is_setting(arg: &Arg) -> bool {
    arg.get_env().is_some() && arg.get_long().is_some() && arg.get_id() != CONFIG_FLAG
}

fn is_list(arg: &Arg) -> bool {
    arg.get_value_delimiter().is_some()
}

fn key(arg: &Arg) -> String {
    arg.get_long().unwrap_or_default().replace('-', "_")
}

fn variable(arg: &Arg) -> String {
    arg.get_env().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests;
