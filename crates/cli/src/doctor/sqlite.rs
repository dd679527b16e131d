//! Checks of an SQLite file, which is neither created nor changed.

use std::{fs::File, io, path::Path};

use fencegate::internal::database::sqlite::{check_sharing, migrations};
use sqlx::{Connection, SqliteConnection, sqlite::SqliteConnectOptions};

use super::{
    report::{
        Report,
        Severity::{Down, Note, Unsafe, Warning},
    },
    unreadable_files,
};
use crate::values::read_error;

pub async fn check(report: &mut Report, file: &Path, is_default: bool) {
    report.server(format!("database: sqlite file {}", file.display()));
    let _sharing_lock = match check_sharing(file) {
        Ok(lock) => lock,
        Err(error) => {
            report
                .add(Down, error.to_string())
                .why("this program does not open the file");
            return;
        }
    };
    if let Err(error) = check_writable(file, is_default) {
        report
            .add(Warning, format!("the file cannot be written: {error}"))
            .why("on this machine, this user gets no lease and cannot start a gateway")
            .remedy("check that its folder exists, and that this user may write to both");
    }
    if !file.exists() {
        let missing = report.add(Note, "the file does not exist yet");
        missing.why("the first lease creates it");
        return;
    }
    if unreadable_files::warn(report, "the database", read_error(file).into_iter().collect()) {
        return;
    }
    match check_integrity(file).await {
        Ok((integrity, version)) if integrity == "ok" => {
            report.ok("the file is intact");
            let needed = migrations()
                .iter()
                .map(|migration| migration.version)
                .max()
                .unwrap_or(0);
            match version {
                Some(version) if version > needed => report
                    .add(Down, "its tables are newer than this program")
                    .why("this program does not open the file")
                    .remedy("upgrade fencegate"),
                Some(version) if version == needed => {
                    report.ok("its tables have the version of this program")
                }
                _ => {
                    let older = report.add(Note, "its tables are older than this program");
                    older.why("the next lease updates them, if no other program has the file open");
                }
            }
        }
        Ok((damage, _)) => {
            report
                .add(Unsafe, format!("the file is damaged: {damage}"))
                .why("data may be lost")
                .remedy(
                    "keep a copy of the file, and restore a backup as docs/operations/database.md describes",
                );
        }
        Err(error) => report
            .add(Unsafe, format!("the file cannot be read: {error}"))
            .why("no lease is granted, and nothing is read or written")
            .remedy("check the permissions of the file and its folder, and that it is a database"),
    }
    report
        .add(Note, "SQLite serves the processes of one machine")
        .why(
            "file locks do not work over a network, and a process that is stopped inside a transaction blocks \
                all others",
        )
        .remedy("for several machines: --store postgres://...");
}

/// SQLite also creates its write-ahead log in the file's folder. fencegate creates that folder only for the
/// default file.
fn check_writable(file: &Path, is_default: bool) -> io::Result<()> {
    let file = file.canonicalize().or_else(|_| std::path::absolute(file))?;
    if file.exists() {
        File::options().append(true).open(&file)?;
    }
    let mut folders = file.ancestors().skip(1);
    if let Some(folder) = folders.find(|folder| !is_default || folder.exists()) {
        tempfile::tempfile_in(folder)?;
    }
    Ok(())
}

/// Returns the result of SQLite's own check, and the version of the tables.
async fn check_integrity(file: &Path) -> Result<(String, Option<i64>), sqlx::Error> {
    let options = SqliteConnectOptions::new().filename(file).read_only(true);
    let mut connection = SqliteConnection::connect_with(&options).await?;
    let integrity = sqlx::query_scalar("pragma quick_check(1)")
        .fetch_one(&mut connection)
        .await?;
    let version = sqlx::query_scalar("select max(version) from migration where success")
        .fetch_one(&mut connection)
        .await;
    Ok((integrity, version.ok().flatten()))
}
