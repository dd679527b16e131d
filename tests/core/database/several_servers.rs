//! URLs with several hosts: `postgres://a:5432,b:5433/app`.

use std::time::Duration;

use fencegate::{AcquireOptions, connect};
use testkit::{Backend, Postgres, Session, backend::name, eventually};

/// The lease is renewed every two seconds.
const TTL: Duration = Duration::from_secs(6);

fn url(servers: [u16; 2], query: &str) -> String {
    let [first, second] = servers;
    format!("postgres://postgres@127.0.0.1:{first},127.0.0.1:{second}/postgres{query}")
}

#[tokio::test]
async fn the_server_that_accepts_writes_is_found() {
    let primary = Postgres::builder().keep_log().start().await;
    let standby = primary.start_standby().await;
    let hosts = [standby.port(), primary.port()];
    for query in [
        "",
        "?target_session_attrs=any",
        "?target_session_attrs=read-write",
        "?target_session_attrs=primary&sslmode=disable",
    ] {
        let backend = Backend::at(&url(hosts, query)).await;
        backend.grant("f").await;
    }
    let read_only = Postgres::builder()
        .set("default_transaction_read_only", "on")
        .start()
        .await;
    Backend::at(&url([read_only.port(), primary.port()], "")).await;
}

#[tokio::test]
async fn invalid_urls_are_explained() {
    for (url, expected) in [
        (
            "postgres://a,b/app?target_session_attrs=standby",
            "accepts writes",
        ),
        ("postgres://a,,b/app", "has an empty entry"),
        ("postgres://a:1,b:x/app", "port"),
        ("postgres:///app?host=a,b&port=1,2,3", "one entry for each server"),
    ] {
        let error = connect(url, None).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{url}: {error}");
    }
}

/// The old primary hangs for the whole test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_is_promoted_while_a_holder_renews() {
    let primary = Postgres::builder().keep_log().start().await;
    let standby = primary.start_standby().await;
    let backend = Backend::at(&url([primary.port(), standby.port()], "")).await;
    let lease = backend.locks.try_acquire("held", TTL).await.unwrap();
    backend.put("held", lease.token(), "k", "before").await.unwrap();
    let mut session = Session::open(&standby.url()).await;
    let has_table = "select to_regclass('fencegate.record') is not null";
    session.until(has_table).await;
    session.until("select count(*) > 0 from fencegate.record").await;

    primary.freeze();
    assert_eq!(session.text("select pg_promote()").await, "t");
    eventually(Duration::from_secs(15), async || {
        let options = AcquireOptions::default();
        backend.locks.acquire_grant(&name("other"), options).await.is_ok()
    })
    .await;
    lease.lost().await;
    // The token is not renewed, or stale if the lost lease has been released by now.
    backend.refusal("held", lease.token(), "k").await;
    let again = backend.locks.try_acquire("held", TTL).await.unwrap();
    backend.put("held", again.token(), "k", "after").await.unwrap();
    assert_eq!(backend.text("held", "k").await.as_deref(), Some("after"));
}
