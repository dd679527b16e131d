//! Makes empty variables of libpq count as unset, as they do for psql. Compose sets a variable to the empty
//! string if its own environment lacks it.
//!
//! sqlx 0.9.1 reads these variables itself, and takes an empty one for a name. Safe Rust cannot change the
//! environment of a process, so the program executes itself again without them.

use std::{env, os::unix::process::CommandExt, process::Command};

const VARIABLES: [&str; 4] = ["PGSSLCERT", "PGSSLKEY", "PGSSLROOTCERT", "PGUSER"];

/// The variable that lists the removed ones.
const REMOVED: &str = "_FENCEGATE_EMPTY_VARIABLES";

/// Replaces this process by one without the empty variables. Returns if there are none, or if that fails.
pub fn remove() {
    let is_empty = |name: &&str| env::var_os(name).is_some_and(|value| value.is_empty());
    let empty: Vec<_> = VARIABLES.into_iter().filter(is_empty).collect();
    let mut arguments = env::args_os();
    if !empty.is_empty()
        && let Ok(program) = env::current_exe()
        && let Some(name) = arguments.next()
    {
        let mut command = Command::new(program);
        command.arg0(name).args(arguments).env(REMOVED, empty.join(" "));
        for name in empty {
            command.env_remove(name);
        }
        // After a failure, only a connection that needs one of the variables fails.
        let _ = command.exec();
    }
}

/// Gives a user's command the variables that [`remove`] has removed.
pub fn restore(command: &mut Command) {
    if let Ok(removed) = env::var(REMOVED) {
        command
            .envs(removed.split_whitespace().map(|name| (name, "")))
            .env_remove(REMOVED);
    }
}
