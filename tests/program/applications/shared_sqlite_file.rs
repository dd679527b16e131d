//! An application keeps its own tables in fencegate's SQLite file.

use sqlx::{AssertSqlSafe, ConnectOptions, Connection, sqlite::SqliteConnectOptions};

use crate::terminal::Terminal;

#[tokio::test]
async fn user_version_of_the_application_gets_one_warning() {
    for (version, is_warned) in [(0, false), (3, true)] {
        let terminal = Terminal::new();
        let options = SqliteConnectOptions::new().filename(terminal.file("app.db"));
        let mut connection = options.create_if_missing(true).connect().await.unwrap();
        let migration = format!("create table account (balance integer); pragma user_version = {version}");
        sqlx::raw_sql(AssertSqlSafe(migration))
            .execute(&mut connection)
            .await
            .unwrap();
        connection.close().await.unwrap();

        let job = "fencegate run report --store sqlite:app.db -- true 2>&1";
        let output = terminal.run(job);
        assert_eq!(output.contains("user_version"), is_warned, "{output}");
        assert_eq!(terminal.run(job), "");
    }
}
