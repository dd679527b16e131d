//! Alembic and Django, unchanged, migrate a protected schema: a migration that was paused past its lease does not go on beside the next one.

use std::{fs, path::Path};

use testkit::{Backend, Session, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, exit_status};

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let copy = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy_folder(&entry.path(), &copy),
            false => drop(fs::copy(entry.path(), copy).unwrap()),
        }
    }
}

/// The migration makes two tables, and waits between them for the file that `CONTINUE` names.
async fn stopped_migration_is_finished_by_the_next(tool: &str, migrate: &str) {
    let backend = Backend::postgres().await;
    let mut admin = backend.session().await;
    admin
        .must("select fencegate.protect_schema('public', fence => 'migrations')")
        .await;
    let mut terminal = Terminal::new();
    terminal.set(
        "DATABASE_URL",
        &backend.url.replace("postgres://", "postgresql://"),
    );
    let files = Path::new(env!("CARGO_WORKSPACE_DIR"))
        .join("crates/cli/tests/program/applications/paused_migrations");
    copy_folder(&files.join(tool), &terminal.file("."));

    let mut stopped = terminal.start(&format!(
        "env CONTINUE=continue fencegate run migrations --ttl 1s -- {migrate}"
    ));
    terminal.until("begun").await;
    stopped.stop();
    admin
        .until("select not held from fencegate.fences where name = 'migrations'")
        .await;
    terminal.run(&format!("CONTINUE=begun fencegate run migrations -- {migrate}"));
    let tables = async |admin: &mut Session| {
        admin
            .text("select string_agg(relname, ' ' order by relname) from pg_class where relname in ('first', 'second')")
            .await
    };
    assert_eq!(tables(&mut admin).await, "first second");

    // The first migration goes on, and its session is over.
    fs::write(terminal.file("continue"), "").unwrap();
    eventually(CONDITION_TIMEOUT, async || stopped.log().contains("Error")).await;
    stopped.cont();
    assert_ne!(exit_status(&mut stopped).await, 0);
    assert_eq!(tables(&mut admin).await, "first second");
    let error = terminal.fail(1, "psql -X -c 'drop table first' $DATABASE_URL");
    assert!(error.contains("this transaction has no token"), "{error}");
}

#[tokio::test]
async fn alembic() {
    stopped_migration_is_finished_by_the_next("alembic", "alembic upgrade head").await;
}

#[tokio::test]
async fn django() {
    stopped_migration_is_finished_by_the_next("django", "/usr/bin/python3 manage.py migrate").await;
}
