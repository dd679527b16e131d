//! An SQLite file is open under one name at a time.
#![cfg(target_os = "linux")]

use std::{fs, path::Path};

use fencegate::{DatabaseError, SqliteFile};
use testkit::folder;

/// Counts the descriptors of this process that have the file open, also if it has been deleted.
fn descriptors_of(path: &Path) -> usize {
    let entries = fs::read_dir("/proc/self/fd").unwrap();
    let targets = entries.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let is_file = |target: &str| path == Path::new(target.trim_end_matches(" (deleted)"));
    targets
        .filter(|target| is_file(&target.to_string_lossy()))
        .count()
}

#[tokio::test]
async fn other_name_is_accepted_once_the_file_is_closed() {
    let folder = folder("sqlite");
    let (path, link) = (folder.path().join("a.db"), folder.path().join("b.db"));
    let first = SqliteFile::open(&path).await.unwrap();
    let second = SqliteFile::open(&path).await.unwrap();
    fs::hard_link(&path, &link).unwrap();
    for file in [first, second] {
        let error = SqliteFile::open(&link).await.unwrap_err();
        assert!(matches!(error, DatabaseError::Url(_)), "{error}");
        file.pool().close().await;
    }
    SqliteFile::open(&link).await.unwrap();
}

#[tokio::test]
async fn reopened_and_deleted_files_leak_no_descriptors() {
    let folder = folder("sqlite");
    let path = folder.path().canonicalize().unwrap().join("a.db");
    for _ in 0..3 {
        SqliteFile::open(&path).await.unwrap().pool().close().await;
    }
    assert_eq!(descriptors_of(&path), 1);
    fs::remove_file(&path).unwrap();
    SqliteFile::open(&folder.path().join("b.db")).await.unwrap();
    assert_eq!(descriptors_of(&path), 0);
}
