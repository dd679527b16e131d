//! The variables that carry the token to Postgres for a program that does not know fencegate.
//!
//! | variable | contents | read by |
//! | --- | --- | --- |
//! | `PGOPTIONS` | all tokens | most drivers, unless the program has `options` of its own |
//! | `PGAPPNAME` | the hashes, for optional mode and to see sessions | most drivers, and postgres.js |
//! | `JAVA_TOOL_OPTIONS` | jars with both, as the defaults of pgjdbc | Java |

use std::ffi::OsString;

use base64::{Engine, engine::general_purpose::STANDARD};
use fencegate::internal::lease::OuterLeases;
use tokio::process::Command;

use super::java_defaults::JavaDefaults;
use crate::environment;

/// `sql/arrivals/login_hashes.sql` reads a name with this prefix.
const NAME_PREFIX: &str = "fencegate:";

/// The 63 bytes of a name have room for this many hashes, each cut to [`SHORT_HASH_BYTES`].
const MAX_HASHES: usize = 4;
const SHORT_HASH_BYTES: usize = 9;

/// Whether the command's database has tables in optional mode.
#[derive(Clone, Copy, PartialEq)]
pub enum OptionalTables {
    Absent,
    /// `run` has no connection to the database, for example because it knows only a gateway.
    Unknown,
    Present {
        /// Whether no write has carried a token of this fence yet, so that the first one must be recorded.
        awaits_token: bool,
    },
}

/// Sets the variables. With `names_sessions`, the sessions get the hash as their name even if no table needs
/// it. Returns the jars for Java, which must be kept for as long as the command runs.
pub fn set(
    command: &mut Command,
    leases: &OuterLeases,
    tables: OptionalTables,
    names_sessions: bool,
) -> Option<JavaDefaults> {
    let mut options = format!(
        "-c fencegate.token={}",
        leases.expose_tokens().replace(' ', "\\ ")
    );
    if tables == (OptionalTables::Present { awaits_token: true }) {
        options += " -c fencegate.arrival=pending";
    }
    command.env(
        "PGOPTIONS",
        join(environment::original("PGOPTIONS"), Some(options.clone().into())),
    );
    if tables == OptionalTables::Absent && !names_sessions {
        return None;
    }

    let name = application_name(leases);
    let present_name = environment::original("PGAPPNAME").unwrap_or_default();
    if present_name.is_empty() || present_name.to_string_lossy().starts_with(NAME_PREFIX) {
        command.env("PGAPPNAME", &name);
    }
    // Java prints a line about its variable, which cron would mail.
    if tables == OptionalTables::Absent {
        return None;
    }

    // A pooler would reject the options, so Java gets them only if `run` has been able to check for one.
    let options = (tables != OptionalTables::Unknown).then_some(options.as_str());
    // A machine without a writable folder must still run other jobs. `run` reports a token that never
    // arrives.
    let defaults = JavaDefaults::write(&name, options)
        .inspect_err(|error| tracing::info!(%error, "no folder for the token of a Java program"))
        .ok()?;
    // The first jars win, and later ones may be those of an outer `run`.
    let java_options = join(
        Some(defaults.class_path_option()),
        environment::original("JAVA_TOOL_OPTIONS"),
    );
    command.env("JAVA_TOOL_OPTIONS", java_options);
    Some(defaults)
}

fn application_name(leases: &OuterLeases) -> String {
    let mut hashes: Vec<_> = leases.tokens().rev().map(|token| token.digest().hash).collect();
    hashes.dedup();
    let length = if hashes.len() == 1 {
        hashes[0].len()
    } else {
        SHORT_HASH_BYTES
    };
    let hashes = hashes.iter().take(MAX_HASHES);
    let words: Vec<_> = hashes.map(|hash| STANDARD.encode(&hash[..length])).collect();
    format!("{NAME_PREFIX}{}", words.join(","))
}

fn join(first: Option<OsString>, second: Option<OsString>) -> OsString {
    let parts: Vec<_> = [first, second]
        .into_iter()
        .flatten()
        .filter(|part| !part.is_empty())
        .collect();
    parts.join(" ".as_ref())
}
