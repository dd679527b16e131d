//! Warnings about environment variables that do not mean what their author probably meant.
//!
//! They are no errors, because the environment also has variables of other programs. They never show a value.

use clap::Command;

use super::{EffectiveSetting, Settings, innermost, key, read_text_variable, reads_file, variable};

const PREFIX: &str = "FENCEGATE";

/// The `FENCEGATE_` variables without a flag that configure the CLI.
const OTHER_SETTINGS: [&str; 2] = ["FENCEGATE_API_KEY", "FENCEGATE_LOG"];

/// The `FENCEGATE_` variables that `run` sets for its command.
const SET_BY_RUN: [&str; 2] = ["FENCEGATE_FENCE", "FENCEGATE_LEASES"];

/// The keys of the settings that say where the locks are.
const SERVER_KEYS: [&str; 3] = ["store", "locks", "gateway"];

/// Endings that people add to a name, as in `FENCEGATE_CLIENTS_FILE`.
const ADDED_ENDINGS: [&str; 4] = ["FILE", "PATH", "URL", "LEVEL"];

impl Settings {
    /// Returns all warnings about the variables of this command.
    pub fn variable_warnings(&self) -> Vec<String> {
        let (verb, _) = innermost(&self.command, &self.matches);
        if !reads_file(verb) {
            return Vec::new();
        }
        let settings = self.effective();
        let mut warnings = self.misspelt_names(verb, &settings, |_| true);
        warnings.extend(settings.iter().filter_map(check_value));
        warnings
    }

    /// Returns only the warnings about a name that may be meant for a missing store, lock service or gateway.
    pub fn missing_server_warnings(&self) -> Vec<String> {
        let (verb, _) = innermost(&self.command, &self.matches);
        if !reads_file(verb) {
            return Vec::new();
        }
        let settings = self.effective();
        let missing: Vec<_> = settings
            .iter()
            .filter(|setting| SERVER_KEYS.contains(&setting.key.as_str()) && setting.is_empty())
            .filter(|setting| setting.key != "store" || self.database_argument().is_none())
            .map(variable_of)
            .collect();
        self.misspelt_names(verb, &settings, |meant| missing.iter().any(|name| name == meant))
    }

    /// `matters` gets the variable that was probably meant.
    fn misspelt_names(
        &self,
        verb: &Command,
        settings: &[EffectiveSetting],
        matters: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let flags = || verb.get_arguments().filter(|arg| arg.get_env().is_some());
        let candidates = Vec::from_iter(flags().map(variable).chain(OTHER_SETTINGS.map(String::from)));
        // A script may pass a variable of its own on: `--store "$FENCEGATE_STORE_URL"`.
        let is_given = |meant: &str| {
            let is_flag = |setting: &EffectiveSetting| {
                setting.source.starts_with("--") && meant == variable_of(setting)
            };
            read_text_variable(meant).is_some() || settings.iter().any(is_flag)
        };
        // A line of the settings file, in the variables of a gateway.
        let is_gateway = settings.iter().any(|setting| setting.key == "listen");
        let of_key = |name: &str| flags().find(|arg| is_gateway && key(arg) == name).map(variable);
        let check = |name: String| {
            let meant = nearest(&name, &candidates).cloned().or_else(|| of_key(&name))?;
            let is_known = is_variable_of(&self.command, &name)
                || OTHER_SETTINGS.contains(&&*name)
                || SET_BY_RUN.contains(&&*name);
            let is_mistake = !is_known && !is_given(&meant) && read_text_variable(&name).is_some();
            (is_mistake && matters(&meant)).then(|| {
                format!("the variable {name:?} is no setting, and is ignored: did you mean {meant}?")
            })
        };
        let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        names.filter_map(check).collect()
    }
}

fn variable_of(setting: &EffectiveSetting) -> String {
    format!("{PREFIX}_{}", setting.key.to_uppercase())
}

fn is_variable_of(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|arg| variable(arg) == name)
        || command.get_subcommands().any(|verb| is_variable_of(verb, name))
}

/// Returns the variable that `name` nearly is.
///
/// The rules are narrow enough to pass over what Kubernetes sets for a service such as `fencegate` or
/// `fencegate-gateway`: `FENCEGATE_PORT`, `FENCEGATE_GATEWAY_SERVICE_HOST`, and so on.
fn nearest<'a>(name: &str, variables: &'a [String]) -> Option<&'a String> {
    let name = letters(name.trim_start().strip_prefix("export ").unwrap_or(name));
    let stem = ADDED_ENDINGS.iter().find_map(|ending| name.strip_suffix(ending));
    let stem = stem.unwrap_or(&name);
    let near = variables.iter().filter_map(|variable| {
        let known = letters(variable);
        let max_typos = match known.len() - PREFIX.len() {
            0..=2 => 0,
            3..=9 => 1,
            _ => 2,
        };
        let typos = strsim::osa_distance(&name, &known).min(strsim::osa_distance(stem, &known));
        // As in `FENCEGATE_TLS_CERT`.
        let is_abbreviation = stem.len() >= PREFIX.len() + 6 && known.starts_with(stem);
        (typos <= max_typos || is_abbreviation).then_some((typos, variable))
    });
    near.min().map(|(_, variable)| variable)
}

/// Returns a name in capitals, without separators, spaces and a byte order mark.
fn letters(name: &str) -> String {
    let letters = name.chars().filter(char::is_ascii_alphanumeric);
    letters.map(|letter| letter.to_ascii_uppercase()).collect()
}

/// Finds what a shell would have removed or replaced. systemd and Docker leave it in the value.
fn check_value(setting: &EffectiveSetting) -> Option<String> {
    let name = &setting.source;
    if !name.starts_with(PREFIX) && name != "DATABASE_URL" {
        return None;
    }
    let value = read_text_variable(name)?;
    let (found, advice) = if value.contains(" #") || value.contains("\t#") {
        ("a comment", "put it on a line of its own")
    } else if value.contains("${") || value.contains("$(") {
        ("a variable or a command that was not expanded", "write its value")
    } else {
        return None;
    };
    Some(format!(
        "{name} seems to contain {found}, which counts as a part of the value: {advice}"
    ))
}
