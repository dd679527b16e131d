//! Changes to libpq's variables that apply only to this process, and not to a command that it starts.
//!
//! sqlx 0.9.1 reads these variables itself, so the environment is the only place to change them.

use std::{env, ffi::OsString, process::Command};

use parking_lot::Mutex;

/// The variables that sqlx would use even if they are empty.
const VARIABLES: [&str; 5] = ["PGOPTIONS", "PGSSLCERT", "PGSSLKEY", "PGSSLROOTCERT", "PGUSER"];

/// The changed variables, with the values that the user has set.
static ORIGINALS: Mutex<Vec<(&str, OsString)>> = Mutex::new(Vec::new());

/// Makes empty variables count as unset, as they do for psql. Compose sets a variable to the empty string if
/// its own environment lacks it. Call this before any thread is started.
pub fn remove_empty_variables() {
    for name in VARIABLES {
        if env::var_os(name).is_some_and(|value| value.is_empty()) {
            replace(name, None);
        }
    }
}

/// Lets `run` acquire its lease although PGOPTIONS make the sessions of its command read-only. Other options
/// stay, because a login may need them. Call this before any thread is started.
pub fn ignore_read_only_options() {
    const SETTING: &str = "default_transaction_read_only";
    if let Ok(options) = env::var("PGOPTIONS")
        && options.to_lowercase().replace('-', "_").contains(SETTING)
    {
        replace("PGOPTIONS", Some(&format!("{options} -c {SETTING}=off")));
    }
}

#[expect(unsafe_code)]
fn replace(name: &'static str, value: Option<&str>) {
    ORIGINALS
        .lock()
        .extend(env::var_os(name).map(|value| (name, value)));
    // SAFETY: there is no other thread yet that could read the environment.
    unsafe {
        match value {
            Some(value) => env::set_var(name, value),
            None => env::remove_var(name),
        }
    }
}

/// Returns a variable as the user has set it.
pub fn original(name: &str) -> Option<OsString> {
    let originals = ORIGINALS.lock();
    let changed = originals.iter().find(|(changed, _)| *changed == name);
    changed
        .map(|(_, value)| value.clone())
        .or_else(|| env::var_os(name))
}

/// Gives a user's command the original variables, except those that the caller has set for it.
pub fn restore(command: &mut Command) {
    for (name, value) in ORIGINALS.lock().iter() {
        if !command.get_envs().any(|(set, _)| set == *name) {
            command.env(name, value);
        }
    }
}
