//! Locks that share few connections with the application's own pool.

use std::{process::Command, time::Duration};

use fencegate::{Locks, LocksOptions};
use futures::future::join_all;
use sqlx::{Executor, PgPool, postgres::PgPoolOptions};
use testkit::{Backend, Proxy, Session, postgres::with_long_connect_timeout};

const LONG_TTL: Duration = Duration::from_secs(3600);
const BURST: usize = 50;

/// Set if the test has started itself as an application.
const IS_APPLICATION: &str = "FENCEGATE_TEST_IS_APPLICATION";

/// Creates a role with this connection limit, and returns its URL.
async fn role_of(url: &str, limit: i32) -> String {
    let create = format!(
        r#"create role "of{limit}" login connection limit {limit} in role pg_read_all_data, pg_write_all_data"#
    );
    Session::open(url).await.must(&create).await;
    with_long_connect_timeout(&url.replace("postgres@", &format!("of{limit}@")))
}

async fn lock_and_release(locks: &Locks, tasks: usize) {
    let task = async |task| {
        for _ in 0..BURST / tasks {
            let lease = locks.acquire(format!("tenant:{task}"), LONG_TTL).await.unwrap();
            lease.release().await.unwrap();
        }
    };
    join_all((0..tasks).map(task)).await;
}

#[tokio::test]
async fn burst_of_locks_leaves_the_other_connections_to_the_application() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must("create table payment (n int)").await;
    role_of(&backend.url, 10).await;
    let pool: PgPool = PgPoolOptions::new()
        .max_connections(5)
        .connect_lazy(&backend.url.replace("postgres@", "of10@"))
        .unwrap();
    let options = LocksOptions::new().max_connections(4);
    let locks = options.connect_with(&pool.connect_options(), None).await.unwrap();
    let pay = async |tenant| {
        let lease = locks.acquire(format!("tenant:{tenant}"), LONG_TTL).await.unwrap();
        let insert = "insert into payment select from pg_sleep(0.02)";
        lease.guard(&pool).execute(insert).await.unwrap();
        lease.release().await.unwrap();
    };
    join_all((0..BURST).map(pay)).await;
    assert_eq!(
        session.text("select count(*) from payment").await,
        BURST.to_string()
    );
    // The application can have its whole pool.
    for connection in join_all((0..5).map(|_| pool.acquire())).await {
        connection.unwrap();
    }
    let own = "from pg_stat_activity where usename = 'of10' and application_name = 'fencegate'";
    session
        .until(&format!("select count(*) between 1 and 4 {own}"))
        .await;
}

#[tokio::test]
async fn any_size_gives_locks_that_work() {
    let backend = Backend::postgres().await;
    for size in [0, 1, u32::MAX] {
        let options = LocksOptions::new().max_connections(size);
        lock_and_release(&options.connect(&backend.url, None).await.unwrap(), 1).await;
    }
}

/// The limit of each role tells the cases apart in the log.
async fn run_application() {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let backend = Backend::postgres().await;
    // Far from Postgres, even a program with one lock at a time opens several connections.
    let proxy = Proxy::start(format!("127.0.0.1:{}", backend.postgres.as_ref().unwrap().port())).await;
    proxy.delay(Duration::from_millis(10));
    let url = format!("postgres://postgres@{}/postgres", proxy.addr());
    for (limit, options, tasks) in [
        (31, LocksOptions::new(), BURST),
        (32, LocksOptions::new(), BURST),
        (30, LocksOptions::new(), 1),
        (29, LocksOptions::new().max_connections(16), BURST),
    ] {
        let locks = options.connect(&role_of(&url, limit).await, None).await.unwrap();
        lock_and_release(&locks, tasks).await;
        lock_and_release(&locks, tasks).await;
    }
    // Releases in the background can overlap, although the program acquires one lock after the other.
    let locks = fencegate::connect(&role_of(&url, 28).await, None).await.unwrap();
    let mut leases = Vec::new();
    for number in 0..8 {
        leases.push(
            locks
                .acquire(format!("dropped:{number}"), LONG_TTL)
                .await
                .unwrap(),
        );
    }
    drop(leases);
    lock_and_release(&locks, 1).await;
}

/// The test runs itself as the application, because the warning is logged on fencegate's own thread.
#[tokio::test]
async fn only_a_default_pool_that_grows_on_a_small_server_warns() {
    if std::env::var_os(IS_APPLICATION).is_some() {
        return run_application().await;
    }
    let name = "library::connection_limits::only_a_default_pool_that_grows_on_a_small_server_warns";
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "--nocapture", name])
        .env(IS_APPLICATION, "1")
        .output()
        .unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{log}");
    let warnings: Vec<_> = log.lines().filter(|line| line.contains("LocksOptions")).collect();
    assert!(
        matches!(warnings[..], [warning] if warning.contains("Postgres allows 31 connections")),
        "{log}"
    );
}
