//! Several programs create the same SQLite file at once, as the first jobs of a machine do.

use std::{pin::pin, time::Duration};

use fencegate::SqliteFile;
use futures::future::join_all;
use sqlx::{
    ConnectOptions, Connection,
    sqlite::{SqliteConnectOptions, SqliteJournalMode},
};
use tokio::time::timeout;

#[tokio::test]
async fn file_can_be_created_by_several_at_once() {
    let folder = tempfile::tempdir().unwrap();
    for n in 0..50 {
        let path = folder.path().join(n.to_string());
        for opened in join_all((0..4).map(|_| SqliteFile::open(&path))).await {
            opened.unwrap();
        }
    }
}

/// On a busy machine, the others can keep the write lock for longer than a transaction waits for it.
#[tokio::test]
async fn opening_outlasts_a_slow_creator() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store.db");
    let options = SqliteConnectOptions::new()
        .filename(&path)
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let mut other = options.connect().await.unwrap();
    let creation = other.begin_with("begin immediate").await.unwrap();

    let mut opened = pin!(SqliteFile::open(&path));
    let early = timeout(Duration::from_secs(7), &mut opened).await;
    assert!(early.is_err(), "{early:?}");
    creation.rollback().await.unwrap();
    opened.await.unwrap();
}

/// The last process to close the file has it to itself, while it moves the log into it.
#[tokio::test]
async fn opening_outlasts_a_process_that_has_the_file_to_itself() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store.db");
    SqliteFile::open(&path).await.unwrap().pool().close().await;
    let mut other = SqliteConnectOptions::new()
        .filename(&path)
        .connect()
        .await
        .unwrap();
    let exclusive = sqlx::raw_sql("pragma locking_mode = exclusive; begin exclusive");
    exclusive.execute(&mut other).await.unwrap();

    let mut opened = pin!(SqliteFile::open(&path));
    let early = timeout(Duration::from_secs(7), &mut opened).await;
    assert!(early.is_err(), "{early:?}");
    other.close().await.unwrap();
    opened.await.unwrap();
}
