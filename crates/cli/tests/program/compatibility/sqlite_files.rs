//! The upgrade of an SQLite file keeps its rows and its leases, and needs the file to itself.

use std::{
    collections::BTreeMap,
    fs::File,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use sqlx::{AssertSqlSafe, ConnectOptions, Connection, SqliteConnection, sqlite::SqliteConnectOptions};

use super::{BASELINES, V0_1_3};
use crate::terminal::{Terminal, json, side_by_side};

/// A file of 0.1.14 with a row in every table. The other files have no reservation, no forced release and no
/// rejection.
const ALL_TABLES: &str = concat!(
    env!("CARGO_WORKSPACE_DIR"),
    "/tests/compatibility/0.1.14/sqlite_all_tables.db"
);

/// Describes all tables, columns, foreign keys and indexes, whatever the layout of their statements.
const STRUCTURE_QUERY: &str = "
    select concat_ws(' ', t.name, t.wr, t.strict, c.cid, c.name, c.type, c.\"notnull\", c.dflt_value, c.pk)
      from pragma_table_list t, pragma_table_info(t.name) c where t.schema = 'main'
    union all
    select concat_ws(' ', t.name, k.\"from\", k.\"table\", k.on_delete)
      from sqlite_schema t, pragma_foreign_key_list(t.name) k
    union all
    select sql from sqlite_schema where type = 'index' and sql is not null
    order by 1";

fn terminal() -> Terminal {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_STORE", "sqlite:store.db");
    terminal
}

fn terminal_with_copy_of(file: impl AsRef<Path>) -> Terminal {
    let terminal = terminal();
    std::fs::write(terminal.file("store.db"), std::fs::read(file).unwrap()).unwrap();
    terminal
}

async fn connect(terminal: &Terminal) -> SqliteConnection {
    let options = SqliteConnectOptions::new().filename(terminal.file("store.db"));
    options.connect().await.unwrap()
}

/// Runs statements on a connection of their own, and returns the first column of their rows.
async fn query(terminal: &Terminal, statements: &str) -> Vec<String> {
    let mut connection = connect(terminal).await;
    let query = sqlx::query_scalar(AssertSqlSafe(statements));
    let rows = query.fetch_all(&mut connection).await.unwrap();
    connection.close().await.unwrap();
    rows
}

async fn user_version(terminal: &Terminal) -> Vec<String> {
    query(terminal, "select quote(user_version) from pragma_user_version").await
}

/// Returns the rows of each table that has any, except the migrations.
async fn rows(terminal: &Terminal) -> BTreeMap<String, Vec<String>> {
    let selects = "select format('select %Q || '' '' || %s from %s', t.name,
                                 group_concat(format('quote(\"%w\")', c.name), ' || '' '' || '), t.name)
                     from sqlite_schema t, pragma_table_info(t.name) c
                    where t.type = 'table' and t.name <> 'migration' group by t.name";
    let mut tables = BTreeMap::<_, Vec<_>>::new();
    for row in query(terminal, &query(terminal, selects).await.join(";")).await {
        let (table, values) = row.split_once(' ').unwrap();
        tables.entry(table.into()).or_default().push(values.into());
    }
    tables
}

#[tokio::test]
async fn file_of_every_release_keeps_its_rows_and_gets_the_tables_of_a_new_file() {
    let new = terminal();
    new.run("fencegate migrate");
    let structure = query(&new, STRUCTURE_QUERY).await;
    let files = BASELINES.iter().map(|baseline| baseline.path("sqlite.db"));
    for file in files.chain([PathBuf::from(ALL_TABLES)]) {
        let terminal = terminal_with_copy_of(&file);
        let (mut expected, version) = (rows(&terminal).await, user_version(&terminal).await);
        assert!(expected.contains_key("record"));
        let commit_count = expected.entry("fencegate_commit_count".into());
        commit_count.or_insert_with(|| version.clone());
        if file == V0_1_3.path("sqlite.db") {
            let adopted = "select format('%Q %d 1 1 NULL', fence, done_for) from schedule where done_for";
            expected.insert("scheduled_run".into(), query(&terminal, adopted).await);
        }

        terminal.run("fencegate migrate");
        assert_eq!(rows(&terminal).await, expected, "{file:?}");
        assert_eq!(user_version(&terminal).await, version, "{file:?}");
        assert_eq!(query(&terminal, STRUCTURE_QUERY).await, structure, "{file:?}");
    }
}

#[tokio::test]
async fn reservation_forced_release_and_rejected_key_stay() {
    let terminal = terminal_with_copy_of(ALL_TABLES);
    // A reservation lasts for at most a year, so make this one as new as when it was stored.
    let renew = "update reservation set until = until + unixepoch() * 1000
                                                - (select granted_at from current_token where name = fence)";
    query(&terminal, renew).await;

    assert_eq!(terminal.run("fencegate run yearly --once 365d -- echo ran"), "");
    let forced = &json(&terminal.run("fencegate history billing --json"))[0];
    assert_eq!(forced["forced_by"], "operator on vm");
    assert_eq!(forced["force_reason"], "the worker hangs");
    let rejections = json(&terminal.run("fencegate rejections --json"));
    assert_eq!(rejections[0]["key"], "march", "{rejections}");
    // The third has succeeded, the fourth has failed, and the fifth was reopened.
    let run = |day| {
        terminal.run(&format!(
            "fencegate run daily --once-for 2027-01-0{day} -- echo ran"
        ))
    };
    assert_eq!([3, 4, 5].map(run), ["", "ran\n", "ran\n"]);
}

#[tokio::test]
async fn file_is_not_upgraded_while_another_program_has_it_open() {
    let terminal = terminal_with_copy_of(ALL_TABLES);
    let mut other = connect(&terminal).await;
    let count = || sqlx::query_scalar::<_, i64>("select count(*) from migration");
    assert_eq!(count().fetch_one(&mut other).await.unwrap(), 2);

    let error = terminal.fail(1, "fencegate run report -- touch ran");
    assert!(error.contains("stop all programs that use the file"), "{error}");
    assert!(!terminal.file("ran").exists());
    assert_eq!(count().fetch_one(&mut other).await.unwrap(), 2);

    other.close().await.unwrap();
    terminal.run("fencegate run report -- true");
}

#[test]
fn commands_that_start_together_upgrade_the_file_once() {
    let terminal = terminal_with_copy_of(ALL_TABLES);
    side_by_side(0..8, |job| drop(terminal.acquire(&format!("job-{job}"))));
    let held = json(&terminal.run("fencegate lease list --json"));
    assert_eq!(held.as_array().unwrap().len(), 8, "{held}");
}

/// Makes the database and its side file what 0.1.14 would have left. A token is valid only in the file and
/// the boot that have granted it, so no stored file has a live lease.
async fn downgrade(terminal: &Terminal) {
    let count = &query(terminal, "select quote(commits) from fencegate_commit_count").await[0];
    let statements = format!(
        "pragma user_version = {count}; drop table fencegate_commit_count;
         delete from migration where version > 20261218000000"
    );
    query(terminal, &statements).await;
    store_old_count(terminal, count.parse().unwrap())
        .set_len(20)
        .unwrap();
}

/// Writes a count to the side file as 0.1.14 does after a commit.
fn store_old_count(terminal: &Terminal, count: i32) -> File {
    let file = File::options()
        .write(true)
        .open(terminal.file("store.db-changes"));
    let file = file.unwrap();
    file.write_all_at(&count.to_le_bytes(), 0).unwrap();
    file
}

#[tokio::test]
async fn lease_from_before_the_upgrade_goes_on() {
    let terminal = terminal();
    let token = terminal.acquire("billing");
    downgrade(&terminal).await;
    let write = format!("fencegate write billing total 1 --token {token}");
    terminal.run(&write);

    // An old program closes its connections after ten idle minutes, so the upgrade can overlook it.
    store_old_count(&terminal, 1000);
    terminal.run(&write);
    terminal.fail(75, "fencegate lease acquire billing");
}

#[tokio::test]
async fn backup_from_before_the_upgrade_brings_no_token_back() {
    for after_upgrade in ["true", "fencegate status", "fencegate lease acquire other"] {
        let terminal = terminal();
        let token = terminal.acquire("billing");
        downgrade(&terminal).await;
        terminal.back_up("store.db", "backup.db").await;
        terminal.run(&format!("fencegate lease release billing --token {token}"));
        downgrade(&terminal).await;

        terminal.run(after_upgrade);
        terminal.run("rm -f store.db-wal store.db-shm; cp backup.db store.db");
        terminal.fail(77, &format!("fencegate check billing --token {token}"));
    }
}
