//! Templates of the data folder. Each server starts on a copy, because `initdb` and `migrate` take several
//! times as long as copying.

use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use super::installation::{command, folder, other_user, run};

/// Arguments of `initdb`. Small log segments make small copies; the rest is as in Debian's packages.
const INITDB_OPTIONS: [&str; 6] = [
    "--username=postgres",
    "--auth=trust",
    "--encoding=UTF8",
    "--wal-segsize=1",
    "--no-sync",
    "--no-instructions",
];

#[cfg(not(target_os = "macos"))]
const LOCALE_OPTIONS: &[&str] = &["--locale=C.UTF-8"];
/// Not every macOS has `C.UTF-8`. This sorts in the same way, and also knows the letters outside ASCII.
#[cfg(target_os = "macos")]
const LOCALE_OPTIONS: &[&str] = &["--locale=C", "--lc-ctype=en_US.UTF-8"];

const SCHEMA: &str = include_str!("../../../../sql/schema.sql");

/// What the database `postgres` contains.
#[derive(Clone, Copy, Default)]
pub enum Template {
    #[default]
    Empty,
    Migrated,
}

impl Template {
    pub fn copy_to(self, target: &Path) {
        static EMPTY: OnceLock<PathBuf> = OnceLock::new();
        static MIGRATED: OnceLock<PathBuf> = OnceLock::new();
        let source = match self {
            Self::Empty => EMPTY.get_or_init(|| cached("empty", initialize)),
            Self::Migrated => MIGRATED.get_or_init(|| {
                let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(SCHEMA);
                cached(&format!("schema-{hash:x}"), migrate)
            }),
        };
        copy(source, target);
    }
}

/// Returns a template that is made once, and kept in the target folder for later runs.
fn cached(content: &str, make: fn() -> PathBuf) -> PathBuf {
    let version = run(command("postgres").arg("--version"));
    let version = version.split_whitespace().nth(2).unwrap();
    let user = other_user().map_or(rustix::process::geteuid().as_raw(), |(uid, _)| uid);
    let cache = crate::cache_folder();
    let name = format!("postgres-{version}-user-{user}-{content}");
    let ready = cache.join(&name);
    if ready.exists() {
        return ready;
    }
    // Each test may be a separate process, and all of them start at once. Without the right to write to the
    // cache, each process makes its own template.
    let _ = std::fs::create_dir_all(cache);
    let Ok(lock) = File::create(cache.join(format!("{name}.lock"))) else {
        return make();
    };
    lock.lock().unwrap();
    if ready.exists() {
        return ready;
    }
    // A copy that was interrupted must not be taken for a complete one.
    let partial = cache.join(format!("{name}.partial"));
    let _ = std::fs::remove_dir_all(&partial);
    copy(&make(), &partial);
    std::fs::rename(&partial, &ready).unwrap();
    ready
}

/// Runs `initdb` in a folder of this test process, because the user that runs Postgres may not reach the
/// cache.
fn initialize() -> PathBuf {
    let data = folder().keep().join("data");
    let mut initdb = command("initdb");
    initdb.args(INITDB_OPTIONS).args(LOCALE_OPTIONS);
    run(initdb.arg("-D").arg(&data));
    data
}

/// Installs the schema in a copy of the empty template.
fn migrate() -> PathBuf {
    let folder = folder().keep();
    let (data, input) = (folder.join("data"), folder.join("input.sql"));
    Template::Empty.copy_to(&data);
    // Single-user mode would go on with the OIDs of the system's own objects.
    run(command("pg_resetwal").arg("--next-oid=16384").arg(&data));
    // It also ends a statement at the first line break.
    let script = hex::encode(SCHEMA);
    std::fs::write(
        &input,
        format!(r"do $$ begin execute convert_from('\x{script}', 'UTF8'); end $$"),
    )
    .unwrap();
    let mut postgres = command("postgres");
    postgres
        .args([
            "--single",
            "-F",
            "-c",
            "exit_on_error=on",
            "-c",
            "log_min_error_statement=panic",
            "-D",
        ])
        .arg(&data);
    run(postgres.arg("postgres").stdin(File::open(input).unwrap()));
    data
}

/// Copies a folder with owners and modes.
fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").arg("--").arg(from).arg(to));
}
