//! A session that has logged in with the hash of a token, as under `fencegate run` with PGAPPNAME.

use fencegate::Token;
use testkit::{Backend, Session, session::ISOLATION_LEVELS};

const INSERT: &str = "insert into t values (1)";

/// Returns a database with the table `t` in optional mode, and a session without a token.
pub(super) async fn open() -> (Backend, Session) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let create = "create table t (n int); select fencegate.protect('t', mode => 'optional')";
    session.must(create).await;
    (backend, session)
}

async fn name_of(backend: &Backend, token: &Token) -> String {
    let name = format!(
        "select 'fencegate:' || encode(sha256('{}'), 'base64')",
        token.expose()
    );
    backend.session().await.text(&name).await
}

pub(super) async fn log_in(backend: &Backend, token: &Token) -> Session {
    let mut url = url::Url::parse(&backend.url).unwrap();
    url.query_pairs_mut()
        .append_pair("application_name", &name_of(backend, token).await);
    Session::open(url.as_str()).await
}

#[tokio::test]
async fn hash_must_be_current_whichever_tokens_the_session_has() {
    let (backend, mut holder) = open().await;
    let stale = holder.take("f").await;
    let (f, g) = (holder.take("f").await, holder.take("g").await.expose());
    for tokens in ["", "required", &g, &f.expose()] {
        for (token, expected) in [(&f, Ok(0)), (&stale, Err("ZF001".into()))] {
            let mut job = log_in(&backend, token).await;
            job.must(&format!("set fencegate.token = '{tokens}'")).await;
            for write in [INSERT, "truncate t"] {
                assert_eq!(job.run(write).await, expected, "{write} with {tokens}");
            }
        }
    }
    let mut job = log_in(&backend, &f).await;
    let write = format!(
        "begin; {INSERT}; set local fencegate.token = '{}'",
        stale.expose()
    );
    job.must(&write).await;
    assert_eq!(job.run(INSERT).await, Err("ZF001".into()));
}

#[tokio::test]
async fn takeover_ends_an_open_write_and_refuses_the_next_one() {
    let (backend, mut successor) = open().await;
    for isolation in ISOLATION_LEVELS {
        let token = successor.take("f").await;
        let (mut open, mut idle) = (log_in(&backend, &token).await, log_in(&backend, &token).await);
        idle.must("insert into t values (0)").await;
        open.begin(isolation).await;
        open.must(INSERT).await;
        successor.take("f").await;
        open.assert_terminated().await;
        assert_eq!(idle.run(INSERT).await, Err("ZF001".into()));
    }
    assert_eq!(successor.text("select array_agg(n) from t").await, "{0,0,0}");
}

/// PgBouncer 1.18 leaves the name of one client to the next.
#[tokio::test]
async fn name_that_was_set_after_the_login_is_no_token() {
    let (backend, mut application) = open().await;
    let stale = application.take("f").await;
    application.take("f").await;
    let name = name_of(&backend, &stale).await;
    application
        .must(&format!("set application_name = '{name}'"))
        .await;
    application.must(&format!("begin; {INSERT}")).await;
    assert_eq!(application.text("show application_name").await, name);
}

/// Every role can read it in `pg_stat_activity`.
#[tokio::test]
async fn hash_does_not_write_to_a_table_in_enforce_mode() {
    let (backend, mut holder) = open().await;
    holder.must("select fencegate.protect('t', 'f')").await;
    let mut reader = log_in(&backend, &holder.take("f").await).await;
    assert_eq!(reader.run(INSERT).await, Err("ZF003".into()));
}

#[tokio::test]
async fn write_after_a_restart_needs_a_renewal() {
    let (mut backend, mut holder) = open().await;
    let token = holder.acquire("f").await;
    backend.postgres.as_mut().unwrap().restart().await;
    let mut job = log_in(&backend, &token).await;
    // At read committed, the write would wait for the renewal.
    job.begin("repeatable read").await;
    assert_eq!(job.run(INSERT).await, Err("ZF002".into()));
    job.must("rollback").await;
    assert_eq!(backend.session().await.call("renew", "f", &token).await, Ok(true));
    job.must(INSERT).await;
}
