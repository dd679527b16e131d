//! An SQLite file on a disk that is full for a while.

use fencegate::{DatabaseError, SqliteFile};

/// Inserts a value into a file that can have this many pages.
async fn insert(file: &SqliteFile, value: Vec<u8>, max_pages: u32) -> Result<(), DatabaseError> {
    let mut transaction = file.begin().await?;
    let limit = sqlx::AssertSqlSafe(format!("pragma max_page_count = {max_pages}"));
    sqlx::query(limit).execute(&mut *transaction).await?;
    sqlx::query("insert into entry values ($1)")
        .bind(value)
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await
}

#[tokio::test]
async fn transactions_work_after_the_disk_was_full() {
    let folder = tempfile::tempdir().unwrap();
    let file = SqliteFile::open(&folder.path().join("store.db")).await.unwrap();
    sqlx::query("create table entry (value blob)")
        .execute(file.pool())
        .await
        .unwrap();
    for _ in 0..20 {
        let error = insert(&file, vec![0; 1_000_000], 100).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        insert(&file, vec![0; 10], 100_000).await.unwrap();
    }
}
