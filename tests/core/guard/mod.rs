//! The guarded pool and the fenced pool. Unless a test protects a table, only they stand between a stale
//! holder and the rows.

mod errors;
mod fenced_pool;
mod ways;

use std::time::Duration;

use fencegate::{AcquireOptions, DatabaseError, Error, GuardedPool, Lease};
use futures::TryStreamExt;
use sqlx::{Executor, PgPool, postgres::PgPoolOptions};
use testkit::{
    Backend, PgBouncer, Postgres, Proxy, Session, backend::name, eventually, eventually::CONDITION_TIMEOUT,
    session::sqlstate, wait_for_releases,
};

const LONG_TTL: Duration = Duration::from_secs(3600);

/// Makes a pooler's sessions look as if sqlx had opened them.
const SQLX_STARTUP: &str = "datestyle=ISO timezone=UTC";

const SCHEMA: &str = "
    create table entry (n int unique deferrable initially deferred);
    create function add_entry(n int) returns void language sql as 'insert into entry values (n)';
    create procedure add_two_entries(n int) language plpgsql as $$
        begin perform add_entry(n); commit; perform pg_advisory_xact_lock(1), add_entry(n + 1); end $$";

/// A lease of `f`, and a pool of one connection: each statement meets what the last one has left behind.
async fn holder() -> (Backend, PgPool, Lease) {
    let backend = Backend::postgres().await;
    let pool = PgPoolOptions::new()
        .max_connections(1)
        .connect(&backend.url)
        .await
        .unwrap();
    pool.execute(SCHEMA).await.unwrap();
    let lease = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    (backend, pool, lease)
}

async fn rows(session: &mut Session) -> String {
    session
        .text("select coalesce(string_agg(n::text, ' ' order by n), '') from entry")
        .await
}

/// Starts a proxy to the server, and returns it with a URL that leads through it.
async fn proxy_to(backend: &Backend) -> (Proxy, String) {
    let port = backend.postgres.as_ref().unwrap().port();
    let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
    let url = backend
        .url
        .replace(&format!(":{port}"), &format!(":{}", proxy.addr().port()));
    (proxy, url)
}

#[track_caller]
fn assert_loss(error: impl Into<Error>) {
    let error = error.into();
    assert!(error.needs_new_lease(), "{error:?}");
}

#[tokio::test]
async fn queries_go_on_after_a_loss_and_only_writes_are_reported() {
    let (backend, pool, lease) = holder().await;
    let (db, mut session) = (lease.guard(&pool), backend.session().await);
    session.take("f").await;
    let count: i64 = sqlx::query_scalar("select count(*) from entry")
        .fetch_one(&db)
        .await
        .unwrap();
    assert_eq!(count, 0);
    let error = db.execute("select add_entry(1)").await.unwrap_err();
    assert_eq!(sqlstate(&error), "ZF001");
    assert!(Error::from(error).is_stale());
    session
        .until("select sum(count) = 1 from fencegate.rejection")
        .await;
}

#[tokio::test]
async fn rows_are_streamed() {
    let (backend, pool, lease) = holder().await;
    let (db, mut session) = (lease.guard(&pool), backend.session().await);
    session.must("select pg_advisory_lock(1)").await;
    let query = "select repeat('x', 10000), case when n = 50 then pg_advisory_xact_lock(1) end
                   from generate_series(1, 50) n";
    let mut rows = sqlx::query(query).fetch(&db);
    let first = tokio::time::timeout(CONDITION_TIMEOUT, rows.try_next()).await;
    assert!(
        first
            .expect("a row before the end of the query")
            .unwrap()
            .is_some()
    );
    session.must("select pg_advisory_unlock(1)").await;
    assert_eq!(rows.try_collect::<Vec<_>>().await.unwrap().len(), 49);
}

#[tokio::test]
async fn rows_of_a_write_are_committed_when_they_arrive() {
    let (backend, pool, lease) = holder().await;
    let (db, mut session) = (lease.guard(&pool), backend.session().await);
    for write in [
        "insert into entry values (1), (2) returning n",
        "insert into entry values (1), (2) returning repeat('x', 500000)",
        "with w as (insert into entry values (1), (2) returning n) select repeat('x', 500000) from w",
        "select add_entry(n) from generate_series(1, 2) n",
    ] {
        let mut returned = sqlx::query(write).fetch(&db);
        returned.try_next().await.unwrap().unwrap();
        assert_eq!(rows(&mut session).await, "1 2", "{write}");
        session.must("truncate entry").await;
    }
}

#[tokio::test]
async fn procedure_that_commits_runs_once() {
    let (backend, pool, lease) = holder().await;
    pool.execute("create sequence runs").await.unwrap();
    let block = "do $$ begin perform add_entry(nextval('runs')::int); commit; end $$";
    lease.guard(&pool).execute(block).await.unwrap();
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn transaction_goes_on_after_a_helper_has_failed_in_a_savepoint() {
    let (backend, pool, lease) = holder().await;
    let mut transaction = lease.guard(&pool).begin().await.unwrap();
    let connection: &mut sqlx::PgConnection = &mut transaction;
    connection.execute("savepoint a; select 1 / 0").await.unwrap_err();
    transaction.execute("rollback to a").await.unwrap();
    transaction.execute("select add_entry(1)").await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn helper_cannot_acquire_a_transaction_that_another_has_ended() {
    let (_backend, pool, lease) = holder().await;
    let mut transaction = lease.guard(&pool).begin().await.unwrap();
    let connection = sqlx::Acquire::acquire(&mut transaction).await.unwrap();
    connection.execute("rollback").await.unwrap();
    let acquired = sqlx::Acquire::acquire(&mut transaction).await.map(drop);
    let begun = sqlx::Acquire::begin(&mut transaction).await.map(drop);
    for error in [acquired.unwrap_err(), begun.unwrap_err()] {
        assert!(error.to_string().contains("has ended the fenced"), "{error}");
    }
}

#[tokio::test]
async fn job_that_ignores_a_refused_write_has_failed() {
    let (backend, pool, _lease) = holder().await;
    let job = async |lease: &Lease| {
        backend.locks.force_release(lease.fence(), None).await?;
        let _ = lease.guard(&pool).execute("select add_entry(1)").await;
        Ok::<_, Error>(())
    };
    assert_loss(backend.locks.once("job", LONG_TTL, job).await.unwrap_err());
}

#[tokio::test]
async fn host_may_be_a_socket_directory() {
    let folder = testkit::postgres::folder();
    let server = Postgres::builder().set("unix_socket_directories", folder.path().display());
    let backend = Backend::on(server.start().await).await;
    let options = (*backend.pool().connect_options()).clone();
    let options = options.host(folder.path().to_str().unwrap());
    let locks = fencegate::connect_with(&options, None).await.unwrap();
    let (pool, lease) = (
        PgPool::connect_lazy_with(options),
        locks.acquire("f", LONG_TTL).await.unwrap(),
    );
    let is_socket = || sqlx::query_scalar::<_, bool>("select inet_server_addr() is null");
    assert!(is_socket().fetch_one(&lease.guard(&pool)).await.unwrap());
    assert!(
        is_socket()
            .fetch_one(&lease.pool(&pool).await.unwrap())
            .await
            .unwrap()
    );
}

#[tokio::test]
async fn successor_ends_a_statement_that_spans_transactions() {
    for statement in [
        "call add_two_entries(1)",
        "begin; select add_entry(1); commit; select pg_advisory_xact_lock(1), add_entry(2)",
        "select pg_advisory_unlock_all(), add_entry(1); commit; select pg_advisory_xact_lock(1), add_entry(2)",
    ] {
        let (backend, pool, lease) = holder().await;
        let (db, mut session) = (lease.guard(&pool), backend.session().await);
        session.must("select pg_advisory_lock(1)").await;
        let running = tokio::spawn(async move { db.execute(statement).await });
        session.until("select count(*) = 1 from entry").await;
        session.take("f").await;
        session.must("select pg_advisory_unlock(1)").await;
        assert_loss(running.await.unwrap().unwrap_err());
        assert_eq!(rows(&mut session).await, "1");
    }
}

#[tokio::test]
async fn script_leaves_no_token_and_no_transaction_in_the_pool() {
    let (backend, pool, lease) = holder().await;
    let (db, mut session) = (lease.guard(&pool), backend.session().await);
    session
        .must("select fencegate.protect('entry', fence => 'f')")
        .await;
    for (script, error) in [
        ("begin; select add_entry(1); commit", ""),
        ("begin; commit; select 1 / 0", "division by zero"),
        ("begin; select add_entry(2)", "left its transaction open"),
        (
            "begin; select add_entry(4); commit; begin; select add_entry(5)",
            "left its transaction open",
        ),
        (
            "begin; select add_entry(6); commit; begin; select 1 / 0; commit",
            "division by zero",
        ),
    ] {
        let result = db
            .execute(script)
            .await
            .map_or_else(|error| error.to_string(), |_| String::new());
        assert!(
            result.contains(error) && result.is_empty() == error.is_empty(),
            "{script}: {result}"
        );
        assert_eq!(
            sqlstate(&pool.execute("select add_entry(3)").await.unwrap_err()),
            "ZF003"
        );
    }
    assert_eq!(rows(&mut session).await, "1 4 6");
}

#[tokio::test]
async fn statement_cannot_end_a_transaction() {
    let (backend, pool, lease) = holder().await;
    let mut session = backend.session().await;
    let mut transaction = lease.guard(&pool).begin().await.unwrap();
    for script in [
        "commit",
        "select add_entry(1); end; select add_entry(2)",
        "rollback; select add_entry(3)",
    ] {
        let error = transaction.execute(script).await.unwrap_err();
        assert!(
            error.to_string().contains("cannot end a guarded transaction"),
            "{error}"
        );
    }
    transaction.execute("select add_entry(4)").await.unwrap();
    transaction.commit().await.unwrap();

    // Here the statements go to sqlx's own connection.
    let mut transaction = lease.begin(&pool).await.unwrap();
    let error = transaction
        .execute("select add_entry(5); commit; select add_entry(6)")
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("cannot commit a fenced transaction"),
        "{error}"
    );
    let error = transaction.commit().await.unwrap_err();
    assert!(
        error.to_string().contains("has ended the fenced transaction"),
        "{error}"
    );
    assert_eq!(rows(&mut session).await, "4");
}

#[tokio::test]
async fn transaction_that_a_successor_has_ended_reports_the_loss() {
    let (backend, pool, first) = holder().await;
    let mut session = backend.session().await;
    let mut transaction = first.guard(&pool).begin().await.unwrap();
    transaction.execute("select add_entry(1)").await.unwrap();
    backend.locks.force_release(&name("f"), None).await.unwrap();
    assert_loss(transaction.execute("select add_entry(2)").await.unwrap_err());
    drop(transaction);

    let second = backend.locks.acquire("f", LONG_TTL).await.unwrap();
    let mut transaction = second.begin(&pool).await.unwrap();
    transaction.execute("select add_entry(3)").await.unwrap();
    backend.locks.force_release(&name("f"), None).await.unwrap();
    assert_loss(transaction.commit().await.unwrap_err());
    assert_eq!(rows(&mut session).await, "");
}

#[tokio::test]
async fn release_waits_for_an_open_transaction() {
    let (backend, pool, lease) = holder().await;
    let (db, mut session) = (lease.guard(&backend.pool()), backend.session().await);
    let mut transaction = lease.guard(&pool).begin().await.unwrap();
    transaction.execute("select add_entry(1)").await.unwrap();
    lease.release().await.unwrap();
    assert_loss(db.execute("select add_entry(2)").await.unwrap_err());
    transaction.commit().await.unwrap();
    wait_for_releases().await;
    drop(backend.locks.try_acquire("f", LONG_TTL).await.unwrap());
    assert_eq!(rows(&mut session).await, "1");
}

#[tokio::test]
async fn guard_of_several_leases_or_of_a_token_stops_with_the_first_loss() {
    let (backend, pool, _lease) = holder().await;
    let options = AcquireOptions {
        ttl: LONG_TTL,
        ..Default::default()
    };
    let leases = backend.locks.acquire_many(["a", "b"], options).await.unwrap();
    let b = leases.get("b").unwrap();
    let guards = [leases.guard(&pool), GuardedPool::new(&pool, b.fence(), b.token())];
    guards[0].execute("select add_entry(1)").await.unwrap();
    guards[1].execute("select add_entry(2)").await.unwrap();
    backend.locks.force_release(b.fence(), None).await.unwrap();
    for db in &guards {
        assert_loss(db.execute("select add_entry(3)").await.unwrap_err());
    }
    assert_eq!(rows(&mut backend.session().await).await, "1 2");
}

#[tokio::test]
async fn guard_writes_after_a_restart() {
    let (mut backend, pool, lease) = holder().await;
    backend.postgres.as_mut().unwrap().restart().await;
    lease.guard(&pool).execute("select add_entry(1)").await.unwrap();
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn guard_keeps_the_default_isolation_level() {
    let (_backend, pool, lease) = holder().await;
    pool.execute("set default_transaction_isolation to serializable")
        .await
        .unwrap();
    let level = sqlx::query_scalar::<_, String>("show transaction_isolation");
    assert_eq!(
        level.fetch_one(&lease.guard(&pool)).await.unwrap(),
        "serializable"
    );
}

#[tokio::test]
async fn guard_behind_a_pooler_refuses_what_spans_transactions() {
    let (backend, _, lease) = holder().await;
    let pooler = PgBouncer::start_with_startup(backend.postgres.as_ref().unwrap(), 1, SQLX_STARTUP).await;
    let db = lease.guard(&PgPool::connect(&pooler.url()).await.unwrap());
    db.execute("do 'begin perform add_entry(1); end'").await.unwrap();
    for statement in ["call add_two_entries(2)", "rollback; select add_entry(4)"] {
        let error = db.execute(statement).await.unwrap_err();
        assert!(
            error.to_string().contains("behind a connection pooler"),
            "{error}"
        );
    }
    backend.locks.force_release(lease.fence(), None).await.unwrap();
    assert_loss(db.execute("select add_entry(5)").await.unwrap_err());
    assert_eq!(rows(&mut backend.session().await).await, "1");
}

#[tokio::test]
async fn refused_enter_leaves_a_transaction_that_cannot_commit() {
    let (backend, pool, lease) = holder().await;
    backend.locks.force_release(lease.fence(), None).await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    transaction.execute("select add_entry(1)").await.unwrap();
    assert_loss(
        fencegate::enter(&mut transaction, lease.fence(), lease.token())
            .await
            .unwrap_err(),
    );
    transaction.commit().await.unwrap();
    assert_eq!(rows(&mut backend.session().await).await, "");
}

/// Above read committed, the transaction is outside the fence while it waits for the table.
#[tokio::test]
async fn transaction_writes_nothing_after_a_loss_during_its_lock_table() {
    for is_cancelled in [false, true] {
        let (backend, pool, lease) = holder().await;
        let mut blocker = backend.session().await;
        blocker.must("begin; lock table entry").await;
        let db = lease.guard(&pool);
        let mut transaction = db.begin_with(fencegate::Isolation::RepeatableRead).await.unwrap();
        let mut locking = transaction.execute("lock table entry");
        tokio::select! {
            result = &mut locking => panic!("{result:?}"),
            () = blocker.until("select count(*) = 1 from pg_locks where not granted") => {}
        }
        backend.session().await.take("f").await;
        blocker.must("commit").await;
        if is_cancelled {
            drop(locking);
        } else {
            assert_loss(locking.await.unwrap_err());
        }
        let _ = transaction.execute("insert into entry values (1)").await;
        let _ = transaction.commit().await;
        assert_eq!(rows(&mut blocker).await, "", "cancelled: {is_cancelled}");
    }
}
