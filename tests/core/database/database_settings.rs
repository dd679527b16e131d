//! Databases as people have them: settings of roles, collations of columns, few connections.

use std::time::Duration;

use futures::future::join_all;
use testkit::{Backend, Session, eventually, eventually::CONDITION_TIMEOUT};

/// A role `app` with this setting, which may use fencegate.
async fn session_of_role(backend: &Backend, setting: &str) -> Session {
    let mut admin = backend.session().await;
    admin
        .must(&format!(
            "create role app login; grant usage on schema fencegate to app; alter role app {setting}"
        ))
        .await;
    Session::open(&backend.url.replace("postgres@", "app@")).await
}

#[tokio::test]
async fn short_statement_timeout_leaves_time_to_end_a_stalled_writer() {
    let backend = Backend::postgres().await;
    let mut stalled = backend.session().await;
    let token = stalled.acquire("f").await.expose();
    stalled.expire("f").await;
    stalled
        .must(&format!("begin; select fencegate.enter('f', '{token}')"))
        .await;
    let mut app = session_of_role(&backend, "set statement_timeout = '400ms'").await;
    // A pause of the machine uses up the timeout now and then, the usual wait for writers each time.
    eventually(CONDITION_TIMEOUT, async || {
        let acquired = app.try_value("select fencegate.acquire('f')").await;
        assert!(
            acquired.is_ok() || acquired == Err("57014".into()),
            "{acquired:?}"
        );
        matches!(acquired, Ok(Some(_)))
    })
    .await;
    stalled.assert_terminated().await;
}

/// In Postgres it is read committed.
#[tokio::test]
async fn read_uncommitted_is_accepted() {
    let backend = Backend::postgres().await;
    let mut app = session_of_role(&backend, "set default_transaction_isolation = 'read uncommitted'").await;
    let token = app.acquire("f").await;
    app.must(&format!(
        "begin; select fencegate.enter('f', '{}')",
        token.expose()
    ))
    .await;
    app.must("commit").await;
    assert_eq!(app.call("release", "f", &token).await, Ok(true));
}

#[tokio::test]
async fn arguments_come_from_columns_with_any_collation() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("create collation ignores_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)")
        .await;
    for collation in ["\"und-x-icu\"", "\"POSIX\"", "ignores_case"] {
        session
            .must(&format!(
                "create table job (name text collate {collation}, token text collate {collation}, done bool);
                 insert into job values ('f');
                 update job set token = fencegate.acquire(name, label => name);
                 update job set done = true where fencegate.enter(name, token);
                 select fencegate.renew(name, token), fencegate.try_enter(name, token), fencegate.fence_state(name),
                        fencegate.refusal(name, fencegate.token_hash(token)) from job"
            ))
            .await;
        assert_eq!(session.text("select done from job").await, "t", "{collation}");
        session
            .must("select fencegate.release(name, token), fencegate.take(name, label => name), fencegate.force_release(name) from job")
            .await;
        let stale = session
            .run("begin; select fencegate.enter(name, token) from job")
            .await;
        assert_eq!(stale, Err("ZF001".into()), "{collation}");
        session.must("rollback; drop table job").await;
    }
}

/// More clients than connections take turns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_with_few_connections_serves_many_clients() {
    let backend = Backend::postgres().await;
    // Superusers have no limit.
    drop(session_of_role(&backend, "connection limit 2").await);
    // On a busy machine, the last client's turn comes after the five seconds that it waits by default.
    let url = backend.url.replace("postgres@", "app@") + "?connect_timeout=60";
    let locks = fencegate::connect(&url, None).await.unwrap();
    join_all((0..40).map(async |client| {
        let lease = locks
            .acquire(format!("f{client}").as_str(), Duration::from_secs(60))
            .await
            .unwrap();
        lease.release().await.unwrap();
    }))
    .await;
}
