//! The settings file, `fencegate.toml`.

use std::{
    error::Error,
    path::{Path, PathBuf},
};

use clap::{
    Arg, Command,
    builder::{OsStr, Resettable},
};
use fencegate::internal::text;
use toml::{Table, Value};

use super::{GivenValues, is_list, key};

const DEFAULT_PATH: &str = "fencegate.toml";

/// How similar a key has to be to be suggested, from 0 to 1.
const MIN_SIMILARITY: f64 = 0.7;

/// Reads the named file, or the default one if it exists. Returns its path, and its values by key. The first
/// of the `settings` that has a key checks its value.
pub fn read(path: Option<PathBuf>, settings: &[&Arg]) -> Result<Option<(PathBuf, GivenValues)>, String> {
    let path = match path {
        Some(path) => path,
        None if Path::new(DEFAULT_PATH).exists() => DEFAULT_PATH.into(),
        None => return Ok(None),
    };
    let source = path.display().to_string();
    let text = text::read_file(&path)
        .map_err(|error| format!("the settings file {source} cannot be read: {error}"))?;
    let values = parse(&text, settings, &source).map_err(|error| format!("{source}: {error}"))?;
    Ok(Some((path, values)))
}

/// Parses a settings file. Errors show keys and never values, which may be secret.
fn parse(text: &str, settings: &[&Arg], source: &str) -> Result<GivenValues, String> {
    let table: Table = toml::from_str(text).map_err(|error| {
        let before = error
            .span()
            .and_then(|span| text.get(..span.start))
            .unwrap_or_default();
        let line = before.matches('\n').count();
        let value = text.lines().nth(line).and_then(|line| line.split_once('='));
        let is_quoted = value.is_none_or(|(_, value)| value.trim().starts_with(['"', '\'', '[']));
        let hint = if is_quoted { "" } else { " (put text in quotes)" };
        format!("line {}: {}{hint}", line + 1, error.message().replace('\n', " "))
    })?;
    let mut given = GivenValues::new();
    for (name, value) in table {
        let Some(arg) = settings.iter().find(|arg| key(arg) == name) else {
            return Err(format!(
                "there is no setting {name:?}{}",
                suggest(&name, settings)
            ));
        };
        let texts: Option<Vec<_>> = match value {
            Value::Array(list) if is_list(arg) => list.into_iter().map(to_text).collect(),
            value => to_text(value).map(|text| vec![text]),
        };
        let texts = texts.ok_or_else(|| {
            if is_list(arg) {
                format!("{name} has to be a string or a list of strings")
            } else {
                format!("{name} has to be a string, a number, or true or false")
            }
        })?;
        check(arg, &texts).map_err(|error| format!("{name} is invalid{error}"))?;
        given.insert(name, (texts, source.to_owned()));
    }
    Ok(given)
}

/// Checks a value by parsing a command line with this argument only, without its environment variable.
pub(super) fn check(arg: &Arg, values: &[String]) -> Result<(), String> {
    let arg = arg.clone().env(Resettable::<OsStr>::Reset).required(false);
    let flag = arg.get_long().unwrap_or_default().to_owned();
    let allowed = arg.get_possible_values();
    let allowed: Vec<_> = allowed.iter().map(|value| value.get_name().to_owned()).collect();
    let line = values.iter().map(|value| format!("--{flag}={value}"));
    let parsed = Command::new("check")
        .arg(arg)
        .try_get_matches_from(std::iter::once("check".to_owned()).chain(line));
    // Use only the source, which is the error of the value's parser. clap's own message shows the value.
    parsed.map(drop).map_err(|error| match error.source() {
        Some(source) => format!(": {source}"),
        None if allowed.is_empty() => String::new(),
        None => format!(": it must be {}", allowed.join(" or ")),
    })
}

fn to_text(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        Value::Integer(number) => Some(number.to_string()),
        Value::Boolean(value) => Some(value.to_string()),
        _ => None,
    }
}

fn suggest(name: &str, settings: &[&Arg]) -> String {
    let similar = settings
        .iter()
        .map(|arg| (strsim::jaro_winkler(name, &key(arg)), key(arg)));
    match similar.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((similarity, key)) if similarity > MIN_SIMILARITY => format!(", did you mean {key}?"),
        _ => "; `fencegate config print` lists all".into(),
    }
}
