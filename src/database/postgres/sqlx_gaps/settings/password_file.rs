//! libpq's password file, with lines of the form `host:port:database:user:password`.
//!
//! sqlx 0.9.1 reads it, too, but knows no `passfile` parameter, and would write a malformed line to the log.

use std::{fs::Metadata, io::ErrorKind, path::PathBuf};

use sqlx::postgres::PgConnectOptions;

use super::defaults::file_in_home;
use crate::text;

/// The lines of the file that the parameters name, followed by those of `~/.pgpass`.
#[derive(Default)]
pub(super) struct PasswordFile(Vec<Vec<String>>);

impl PasswordFile {
    /// Reads the files. Like libpq, passes over one that is missing, or that other users may access.
    pub(super) fn read(named: Option<String>, warnings: &mut Vec<String>) -> Result<Self, String> {
        let mut lines = Vec::new();
        for file in named
            .map(PathBuf::from)
            .into_iter()
            .chain(file_in_home(".pgpass"))
        {
            let Ok(metadata) = file.metadata() else { continue };
            let name = file.display();
            if !metadata.is_file() || is_open_to_others(&metadata) {
                warnings.push(format!(
                    "the password file {name} is ignored: it must be a regular file with `chmod 600`"
                ));
                continue;
            }
            match text::read_bytes(&file) {
                Ok(bytes) => lines.extend(String::from_utf8_lossy(&bytes).lines().map(split_fields)),
                Err(error) if error.kind() == ErrorKind::FileTooLarge => {
                    return Err(format!("{name}: {error}"));
                }
                Err(error) => warnings.push(format!("the password file {name} is ignored: {error}")),
            }
        }
        Ok(Self(lines))
    }

    /// Returns the password of the first line that matches. `localhost` also matches a Unix socket.
    pub(super) fn find(&self, host: &str, server: &PgConnectOptions) -> Option<String> {
        let user = server.get_username();
        let (port, database) = (
            server.get_port().to_string(),
            server.get_database().unwrap_or(user),
        );
        let matches = |field: &str, value: &str| field == "*" || field == value;
        self.0.iter().find_map(|line| {
            let [hosts, ports, databases, users, password @ ..] = &line[..] else {
                return None;
            };
            let is_host = matches(hosts, host) || host.starts_with('/') && hosts == "localhost";
            let is_login = matches(databases, database) && matches(users, user);
            // Unlike libpq, accept colons in the password without a backslash: IAM tokens have them.
            (is_host && matches(ports, &port) && is_login && !password.is_empty()).then(|| password.join(":"))
        })
    }
}

#[cfg(unix)]
fn is_open_to_others(file: &Metadata) -> bool {
    use std::os::unix::fs::PermissionsExt;

    file.permissions().mode() & 0o077 != 0
}

/// libpq checks no permissions on Windows, either.
#[cfg(windows)]
fn is_open_to_others(_: &Metadata) -> bool {
    false
}

/// Splits a line at the colons that no backslash escapes.
fn split_fields(line: &str) -> Vec<String> {
    let (mut characters, mut fields, mut field) = (line.chars(), Vec::new(), String::new());
    while let Some(character) = characters.next() {
        match character {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(characters.next().unwrap_or('\\')),
            _ => field.push(character),
        }
    }
    fields.push(field);
    fields
}
