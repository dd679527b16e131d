use std::time::Duration;

use sqlx::{Connection, Executor, PgConnection};
use testkit::{Postgres, Session};

#[tokio::test]
async fn log_segments_can_have_their_full_size() {
    let server = Postgres::builder().full_log_segments().start().await;
    let mut session = Session::open(&server.url()).await;
    assert_eq!(session.text("show wal_segment_size").await, "16MB");
}

#[tokio::test]
async fn rows_survive_kill_9_and_restart() {
    let mut server = Postgres::builder().durable().start().await;
    let mut connection = PgConnection::connect(&server.url()).await.unwrap();
    connection
        .execute("create table kept (value int); insert into kept values (42)")
        .await
        .unwrap();

    server.kill9();
    connection.execute("select 1").await.unwrap_err();
    PgConnection::connect(&server.url()).await.unwrap_err();

    server.restart().await;
    let mut connection = PgConnection::connect(&server.url()).await.unwrap();
    let value: i32 = sqlx::query_scalar("select value from kept")
        .fetch_one(&mut connection)
        .await
        .unwrap();
    assert_eq!(value, 42);
}

#[tokio::test]
async fn kill_9_ends_backends_that_are_busy_or_stopped() {
    let mut server = Postgres::start().await;
    let mut busy = PgConnection::connect(&server.url()).await.unwrap();
    let running = tokio::spawn(async move { busy.execute("select pg_sleep(600)").await });
    let mut stopped = PgConnection::connect(&server.url()).await.unwrap();
    let backend: i32 = sqlx::query_scalar("select pg_backend_pid()")
        .fetch_one(&mut stopped)
        .await
        .unwrap();
    let backend = rustix::process::Pid::from_raw(backend).unwrap();
    rustix::process::kill_process(backend, rustix::process::Signal::STOP).unwrap();

    server.kill9();
    running.await.unwrap().unwrap_err();
    stopped.execute("select 1").await.unwrap_err();
    server.restart().await;
}

/// The kernel allows 4,096 segments. After a few runs that leave theirs behind, no Postgres could start.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn kill_9_leaves_no_shared_memory() {
    use testkit::{eventually, eventually::CONDITION_TIMEOUT};

    let mut server = Postgres::start().await;
    let pid_file = std::fs::read_to_string(server.data().join("postmaster.pid")).unwrap();
    let key_and_id: Vec<_> = pid_file.lines().nth(6).unwrap().split_whitespace().collect();
    let exists = || {
        let segments = std::fs::read_to_string("/proc/sysvipc/shm").unwrap();
        segments
            .lines()
            .any(|line| line.split_whitespace().nth(1) == Some(key_and_id[1]))
    };
    assert!(exists());
    server.kill9();
    eventually(CONDITION_TIMEOUT, async || !exists()).await;
}

#[tokio::test]
async fn new_database_is_empty_and_separate() {
    let server = Postgres::start().await;
    let (one, other) = (server.create_database().await, server.create_database().await);
    assert_ne!(one, other);
    let mut one = PgConnection::connect(&one).await.unwrap();
    one.execute("create table only_here ()").await.unwrap();
    let mut other = PgConnection::connect(&other).await.unwrap();
    other.execute("select from only_here").await.unwrap_err();
}

#[tokio::test]
async fn settings_apply_at_start_and_at_restart() {
    let mut server = Postgres::builder()
        .set("max_prepared_transactions", 7)
        .start()
        .await;
    server.set("work_mem", "5MB");
    server.restart().await;
    let mut connection = PgConnection::connect(&server.url()).await.unwrap();
    for (name, value) in [
        ("max_prepared_transactions", "7"),
        ("work_mem", "5MB"),
        ("fsync", "off"),
    ] {
        let found: String = sqlx::query_scalar("select current_setting($1)")
            .bind(name)
            .fetch_one(&mut connection)
            .await
            .unwrap();
        assert_eq!(found, value, "{name}");
    }
}

#[tokio::test]
async fn stopped_postmaster_accepts_no_connection() {
    let server = Postgres::start().await;
    server.stop();
    let url = server.url();
    let mut connecting = tokio::spawn(async move { PgConnection::connect(&url).await });
    tokio::time::timeout(Duration::from_millis(300), &mut connecting)
        .await
        .unwrap_err();
    server.cont();
    connecting.await.unwrap().unwrap();
}
