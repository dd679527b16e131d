//! Defaults for the parameters that a connection string and its service file leave out: the environment.

use std::path::PathBuf;

use super::connection_string::UrlParameters;
use crate::text;

/// libpq's variables, and their parameters. `PGSSLMODE` follows `PGREQUIRESSL`, so that it overrides it. sqlx
/// reads `PGOPTIONS` itself.
const VARIABLES: &[(&str, &str)] = &[
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGPORT", "port"),
    ("PGDATABASE", "dbname"),
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGPASSFILE", "passfile"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGREQUIRESSL", "requiressl"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLMAXPROTOCOLVERSION", "ssl_max_protocol_version"),
];

/// Fills in missing parameters from the environment.
pub(super) fn complete(parameters: &mut UrlParameters) {
    let mut environment = UrlParameters::default();
    for (variable_name, name) in VARIABLES {
        match variable(variable_name) {
            Some(value) if *name == "password" => environment.set(name, &value),
            Some(value) => environment.set(name, text::unquote(&value)),
            None => {}
        }
    }
    parameters.fill_from(environment);
}

/// Returns the name of a parameter for an error, with its variable if that is set.
pub(super) fn describe(name: &str) -> String {
    let mut variables = VARIABLES.iter().rev();
    match variables.find(|(variable_name, parameter)| *parameter == name && variable(variable_name).is_some())
    {
        Some((variable_name, _)) => format!("{name} ({variable_name})"),
        None => name.to_owned(),
    }
}

/// Returns a file in the user's home directory, if it exists.
pub(super) fn file_in_home(path: &str) -> Option<PathBuf> {
    Some(std::env::home_dir()?.join(path)).filter(|file| file.exists())
}

/// An empty variable counts as unset.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
