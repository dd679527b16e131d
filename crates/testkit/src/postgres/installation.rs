//! Installation of Postgres, and the user that it runs as.
//!
//! `FENCEGATE_TEST_POSTGRES=/path/to/bin` runs the tests on another version than the installed one. Programs
//! that are missing in that folder, such as psql, are taken from the installed version.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use tempfile::TempDir;

use crate::{installed_programs, reaper};

const POSTGRES_PACKAGES: &str = "postgresql";

/// Names the folder with the programs of another version.
const POSTGRES_BIN_VARIABLE: &str = "FENCEGATE_TEST_POSTGRES";

/// Returns one of Postgres's programs (`initdb`, `pg_dump`, `pgbench`, ...), as the user that may run it.
#[track_caller]
pub fn command(program: &str) -> Command {
    let mut command = Command::new(find(program));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("PG")) {
        command.env_remove(name);
    }
    if let Some((uid, gid)) = other_user() {
        command.uid(uid).gid(gid);
    }
    // Without a locale in its environment, the server does not start on macOS.
    command.env("LC_ALL", "C").current_dir("/");
    command
}

#[track_caller]
fn find(program: &str) -> PathBuf {
    let chosen = std::env::var_os(POSTGRES_BIN_VARIABLE).map(|folder| PathBuf::from(folder).join(program));
    if let Some(chosen) = chosen.filter(|file| file.is_file()) {
        return chosen;
    }
    // The folders of Debian, Red Hat and Homebrew, the newest version first.
    let parents = [
        "/usr/lib/postgresql",
        "/usr",
        "/opt/homebrew/opt",
        "/usr/local/opt",
    ];
    let mut folders: Vec<(u32, PathBuf)> = parents
        .iter()
        .flat_map(|folder| std::fs::read_dir(folder).into_iter().flatten().flatten())
        .filter_map(|entry| {
            let version = entry
                .file_name()
                .to_str()?
                .trim_start_matches("pgsql-")
                .trim_start_matches("postgresql@")
                .parse()
                .ok()?;
            Some((version, entry.path().join("bin")))
        })
        .collect();
    folders.sort();
    let folders: Vec<PathBuf> = folders.into_iter().rev().map(|(_, folder)| folder).collect();
    installed_programs::find(program, POSTGRES_PACKAGES, &folders)
}

/// Runs a command to its end, and returns its output.
#[track_caller]
pub fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{command:?}: {}\n{text}{errors}",
        output.status
    );
    text
}

/// Makes a temporary folder that the server can write to.
pub fn folder() -> TempDir {
    let folder = reaper::folder("postgres");
    if let Some((uid, gid)) = other_user() {
        chown(folder.path(), Some(uid), Some(gid)).unwrap();
    }
    folder
}

/// The user of the package, if the tests run as root: Postgres refuses to run as root.
pub fn other_user() -> Option<(u32, u32)> {
    static POSTGRES_USER: OnceLock<Option<(u32, u32)>> = OnceLock::new();
    *POSTGRES_USER.get_or_init(|| {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let fields: Vec<&str> = users
            .lines()
            .map(|line| line.split(':').collect::<Vec<_>>())
            .find(|fields| fields[0] == "postgres")
            .unwrap_or_else(|| {
                panic!("no user `postgres`, which `apt-get install {POSTGRES_PACKAGES}` makes")
            });
        Some((fields[2].parse().unwrap(), fields[3].parse().unwrap()))
    })
}
