//! Unchanged programs: a protected table accepts the tokens that came with the connection, as `fencegate run`
//! sets them.

use std::process::Output;

use testkit::{Backend, PgBouncer, Session, postgres::command};

async fn backend() -> (Backend, Session) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must(
            "create table t (n int); select fencegate.protect('t', fence => 'f');
             create table u (n int); select fencegate.protect('u', fence => 'g')",
        )
        .await;
    (backend, session)
}

/// Runs psql with these tokens in PGOPTIONS.
fn psql(url: &str, tokens: &str, sql: &str) -> Output {
    let mut psql = command("psql");
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-c", sql, url]);
    // A space in a value is escaped.
    psql.env(
        "PGOPTIONS",
        format!("-c fencegate.token={}", tokens.replace(' ', "\\ ")),
    );
    psql.output().unwrap()
}

/// The program knows nothing of leases: `fencegate run` renews, a moment after the program has connected again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_after_a_restart_waits_for_the_renewal() {
    let mut backend = Backend::postgres().await;
    let mut holder = backend.session().await;
    holder
        .must("create table waiting (n int); select fencegate.protect('waiting', fence => 'f')")
        .await;
    let token = holder.acquire("f").await;
    backend.postgres.as_mut().unwrap().restart().await;
    let (mut holder, mut program) = (backend.session().await, backend.session().await);
    program
        .must(&format!("set fencegate.token = '{}'", token.expose()))
        .await;
    let pid = program.pid;
    let writing = tokio::spawn(async move { program.run("insert into waiting values (1)").await });
    holder
        .until(&format!(
            "select wait_event = 'PgSleep' from pg_stat_activity where pid = {pid}"
        ))
        .await;
    assert_eq!(holder.call("renew", "f", &token).await, Ok(true));
    assert_eq!(writing.await.unwrap(), Ok(0));
    assert_eq!(holder.run("select from waiting").await, Ok(1));
}

#[tokio::test]
async fn psql_writes_with_the_token_of_its_connection() {
    let (backend, mut session) = backend().await;
    let (f, g) = (session.take("f").await.expose(), session.take("g").await.expose());
    let both = "insert into t values (1); insert into u values (1)";
    for tokens in [format!("{f} {g}"), format!("{g} {f}")] {
        let done = psql(&backend.url, &tokens, both);
        assert!(done.status.success(), "{done:?}");
    }
    let refused = psql(&backend.url, &g, "insert into t values (2)");
    let error = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        error.contains("fence \"f\": token 1 belongs to another fence, \"g\""),
        "{error}"
    );
    let stale = f;
    let f = session.take("f").await.expose();
    for (tokens, cause) in [
        (stale.clone(), "token 1 is stale, the current token is 2"),
        (format!("{stale} {g}"), "token 1 is stale"),
        (format!("{g} {stale}"), "token 1 is stale"),
        (String::new(), "this transaction has no token"),
        ("1042".into(), "its setting fencegate.token is not a valid token"),
        (
            format!("{f}x"),
            "its setting fencegate.token is not a valid token",
        ),
        (
            format!("2-{}", "0".repeat(32)),
            "this is not the current token, although its number, 2,",
        ),
        (format!("1-{}", "0".repeat(32)), "token 1 is stale"),
        (
            format!("3-{}", "0".repeat(32)),
            "token 3 is from another database, the newest one here is 2",
        ),
    ] {
        let refused = psql(&backend.url, &tokens, "insert into t values (2)");
        let error = String::from_utf8_lossy(&refused.stderr);
        assert!(
            !refused.status.success() && error.contains(cause),
            "{tokens:?}: {error}"
        );
        assert!(error.contains("write to public.t refused"), "{error}");
        assert!(!error.contains(&stale), "the error shows the token: {error}");
    }
    // The server cannot tell which of the two has sent the token.
    let error = String::from_utf8(psql(&backend.url, &stale, "delete from t").stderr).unwrap();
    assert!(error.contains("your client, or `fencegate run`"), "{error}");
    assert_eq!(session.run("select from t").await, Ok(2));
}

/// The setting is checked again for each statement, in long sessions too.
#[tokio::test]
async fn connection_token_is_refused_after_the_handover() {
    let (backend, mut holder) = backend().await;
    for isolation in testkit::session::ISOLATION_LEVELS {
        let token = holder.text("select fencegate.take('f')").await;
        let mut program = backend.session().await;
        program
            .must(&format!(
                "set fencegate.token = '{token}'; set default_transaction_isolation = '{isolation}'"
            ))
            .await;
        program.must("insert into t values (1)").await;
        program.must("begin; insert into t values (1)").await;
        // The transaction has the fence: the next holder waits for its end.
        holder.must("set lock_timeout = '50 ms'").await;
        let lock = "select pg_advisory_xact_lock(fencegate.token_lock(holder)) from fencegate.current_token where name = 'f'";
        assert_eq!(holder.run(lock).await, Err("55P03".into()), "{isolation}");
        program.must("commit").await;
        holder.must("select fencegate.take('f')").await;
        assert_eq!(
            program.run("insert into t values (2)").await,
            Err("ZF001".into()),
            "{isolation}"
        );
    }
    assert_eq!(holder.run("select from t where n = 2").await, Ok(0));
}

/// A token that was set for a transaction is gone after it.
#[tokio::test]
async fn entered_token_ends_with_its_transaction() {
    let (_backend, mut session) = backend().await;
    let (f, g) = (session.acquire("f").await, session.acquire("g").await);
    session
        .must(&format!("set fencegate.token = '{}'", g.expose()))
        .await;
    session.begin("read committed").await;
    session.enter("f", &f).await.unwrap();
    session
        .must("insert into t values (1); insert into u values (1); commit")
        .await;
    assert_eq!(session.run("insert into t values (1)").await, Err("ZF001".into()));
    session.must("insert into u values (1)").await;
}

/// Behind a pooler in transaction mode, tokens of connections do not arrive, and entered ones reach no other
/// client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pooler_passes_no_token_on() {
    let (backend, mut session) = backend().await;
    let token = session.acquire("f").await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 1).await;
    let (mut client, mut other) = (
        Session::open(&pooler.url()).await,
        Session::open(&pooler.url()).await,
    );
    for _ in 0..5 {
        client.begin("read committed").await;
        // Without a named statement, which would stay in one server connection.
        let enter = sqlx::query("select fencegate.enter('f', $1)")
            .persistent(false)
            .bind(token.expose());
        enter.execute(&mut client.connection).await.unwrap();
        client.must("insert into t values (1); commit").await;
        assert_eq!(other.run("insert into t values (2)").await, Err("ZF003".into()));
    }
    assert_eq!(session.run("select from t").await, Ok(5));
}
