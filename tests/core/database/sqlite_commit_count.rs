//! The count of an SQLite file's commits reveals a restore, and nothing else looks like one.

use std::{fs::File, path::PathBuf, time::Duration};

use fencegate::{SqliteFile, Token};
use testkit::{
    Backend,
    backend::name,
    eventually::{CONDITION_TIMEOUT, in_time},
};

const LONG_TTL: Duration = Duration::from_secs(3600);

fn path(backend: &Backend) -> PathBuf {
    backend.url.strip_prefix("sqlite:").unwrap().into()
}

/// Returns whether a process that starts now accepts this token of the fence `backup`.
async fn is_accepted_by_a_new_process(backend: &Backend, token: &Token) -> bool {
    let later = Backend::open(&backend.url, None, LONG_TTL).await;
    let checked = later.locks.fences().check(&name("backup"), &token.digest()).await;
    checked.is_ok()
}

#[tokio::test]
async fn failed_acquisition_ends_no_other_lease() {
    let backend = Backend::sqlite().await;
    let lease = backend.locks.acquire("backup", LONG_TTL).await.unwrap();
    let file = SqliteFile::open(&path(&backend)).await.unwrap();
    let fault = "create trigger fault before insert on current_token begin select raise(abort, 'full'); end";
    sqlx::query(fault).execute(file.pool()).await.unwrap();

    backend.locks.acquire("report", LONG_TTL).await.unwrap_err();
    assert!(is_accepted_by_a_new_process(&backend, lease.token()).await);
}

#[tokio::test]
async fn transaction_that_does_not_commit_ends_no_lease() {
    let backend = Backend::sqlite().await;
    let lease = backend.locks.acquire("backup", LONG_TTL).await.unwrap();
    let file = SqliteFile::open(&path(&backend)).await.unwrap();
    let tables = "create table invoice (id integer primary key);
        create table line (invoice integer references invoice deferrable initially deferred)";
    sqlx::raw_sql(tables).execute(file.pool()).await.unwrap();

    drop(file.begin().await.unwrap());
    assert!(is_accepted_by_a_new_process(&backend, lease.token()).await);

    let mut transaction = file.begin().await.unwrap();
    let orphan = sqlx::query("insert into line values (7)");
    orphan.execute(&mut *transaction).await.unwrap();
    transaction.commit().await.unwrap_err();
    assert!(is_accepted_by_a_new_process(&backend, lease.token()).await);
}

#[tokio::test]
async fn commit_does_not_wait_for_a_lock_on_the_side_file() {
    let backend = Backend::sqlite().await;
    let lease = backend.locks.acquire("backup", LONG_TTL).await.unwrap();
    let side_file = format!("{}-changes", path(&backend).display());
    let paused = File::open(&side_file).unwrap();
    paused.lock().unwrap();
    let before = std::fs::read(&side_file).unwrap();

    // A wait of a second for each would exceed the time limit.
    let commits = async {
        for _ in 0..CONDITION_TIMEOUT.as_secs() {
            backend.put("backup", lease.token(), "k", "x").await.unwrap();
        }
    };
    in_time(commits).await;
    assert_ne!(std::fs::read(&side_file).unwrap(), before);
    assert!(is_accepted_by_a_new_process(&backend, lease.token()).await);
}
