//! An application keeps its own tables in fencegate's SQLite file.

use sqlx::{
    AssertSqlSafe, ConnectOptions, SqliteConnection,
    sqlite::{SqliteConnectOptions, SqliteJournalMode},
};

use crate::terminal::Terminal;

/// Creates the application's file, and keeps it open.
async fn start_application() -> (Terminal, SqliteConnection) {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:app.db");
    let options = SqliteConnectOptions::new()
        .filename(terminal.file("app.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let mut connection = options.connect().await.unwrap();
    let table = sqlx::query("create table account (balance integer)");
    table.execute(&mut connection).await.unwrap();
    (terminal, connection)
}

async fn set_user_version(connection: &mut SqliteConnection, version: i32) {
    let statement = AssertSqlSafe(format!("pragma user_version = {version}"));
    sqlx::raw_sql(statement).execute(connection).await.unwrap();
}

#[tokio::test]
async fn user_version_of_the_application_stays() {
    for version in [0, 3, i32::MAX] {
        let (terminal, mut application) = start_application().await;
        set_user_version(&mut application, version).await;

        assert_eq!(terminal.run("fencegate run report -- true 2>&1"), "");
        let stored = sqlx::query_scalar::<_, i32>("pragma user_version");
        assert_eq!(stored.fetch_one(&mut application).await.unwrap(), version);
    }
}

#[tokio::test]
async fn migration_of_the_application_ends_no_lease() {
    let (terminal, mut application) = start_application().await;
    terminal.run("fencegate run report -- true");
    terminal.acquire("billing");

    set_user_version(&mut application, 1).await;
    terminal.fail(75, "fencegate lease acquire billing");
}
