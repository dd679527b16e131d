//! `fencegate uninstall`, while jobs run.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use crate::{
    support::{Backend, Postgres, Session, eventually, eventually::CONDITION_TIMEOUT},
    terminal::Terminal,
};

const SCHEMAS: &str = "select count(*) from pg_namespace where nspname = 'fencegate'";

/// Protects the tables `a` and `b`.
async fn open() -> (Backend, Session, Terminal) {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set("DATABASE_URL", &backend.url);
    let mut session = backend.session().await;
    session
        .must(
            "create table a (id int); create table b (id int) partition by range (id);
             create table b1 partition of b for values from (0) to (9);
             select fencegate.protect('a', fence => 'f'), fencegate.protect('b', fence => 'f')",
        )
        .await;
    (backend, session, terminal)
}

/// Writes to both tables in each order until fencegate is gone, and returns the first error.
async fn write_until_refused(url: String, name: &str, token: String, has_written: Arc<AtomicBool>) -> String {
    let mut session = Session::open(&url).await;
    loop {
        for [first, second] in [["a", "b"], ["b", "a"]] {
            let written = session
                .run(&format!(
                    "begin; select fencegate.enter('f', '{token}'); insert into {first} values (1);
                     select from fencegate.fences; select fencegate.acquire('{name}', '1 s'); insert into {second} values (1); commit"
                ))
                .await;
            match written {
                Ok(_) => has_written.store(true, Ordering::Relaxed),
                Err(error) => return error,
            }
        }
    }
}

/// To drop the schema at once would deadlock with them.
#[tokio::test]
async fn running_jobs_lose_no_transaction_to_a_deadlock() {
    let (backend, mut session, terminal) = open().await;
    let token = session.acquire("f").await;
    let has_written = Arc::new(AtomicBool::new(false));
    let jobs = ["x", "y", "z"].map(|name| {
        let token = token.expose().to_owned();
        tokio::spawn(write_until_refused(
            backend.url.clone(),
            name,
            token,
            has_written.clone(),
        ))
    });
    eventually(CONDITION_TIMEOUT, async || has_written.load(Ordering::Relaxed)).await;
    let removed = terminal.run("fencegate uninstall 2>&1");
    assert!(
        removed.contains("fence \"f\" is still held, and its holder loses the lease"),
        "{removed}"
    );
    for job in jobs {
        // The schema does not exist.
        assert_eq!(job.await.unwrap(), "3F000");
    }
    assert_eq!(session.text(SCHEMAS).await, "0");
    session
        .must("insert into a values (1); insert into b values (1)")
        .await;
    assert!(
        terminal
            .run("fencegate uninstall")
            .contains("there is no fencegate")
    );
}

#[tokio::test]
async fn tables_in_a_protected_schema_are_released() {
    let (_backend, mut session, terminal) = open().await;
    session
        .must("select fencegate.protect_schema('public', fence => 'migrations')")
        .await;
    terminal.run("fencegate uninstall");
    assert_eq!(session.text(SCHEMAS).await, "0");
    session.must("insert into a values (1); drop table a").await;
}

#[tokio::test]
async fn stored_records_are_deleted_on_request_only() {
    let (_backend, mut session, terminal) = open().await;
    terminal.run("fencegate write f key value --token $(fencegate lease acquire f)");
    let error = terminal.fail(1, "fencegate uninstall");
    assert!(
        error.contains("1 record") && error.contains("delete_records"),
        "{error}"
    );
    assert_eq!(session.run("insert into a values (1)").await, Err("ZF003".into()));
    terminal.run("fencegate uninstall --delete-records");
    assert_eq!(session.text(SCHEMAS).await, "0");
}

/// Ordinary roles own the schema and the tables. A table of another role stops it before it has begun.
#[tokio::test]
async fn owner_removes_it_without_a_superuser() {
    let server = Postgres::start().await;
    let mut session = Session::open(&server.url()).await;
    session
        .must(
            "create role deploy login; create role other; grant create on database postgres to deploy;
             grant create on schema public to deploy; create table theirs (id int)",
        )
        .await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url().replace("postgres@", "deploy@"));
    terminal.run("fencegate migrate $DATABASE_URL; psql $DATABASE_URL -c 'create table own (id int)'; fencegate protect own --fence f");
    session
        .must("select fencegate.protect('theirs', fence => 'f')")
        .await;
    let error = terminal.fail(1, "fencegate uninstall");
    assert!(
        error.contains("the table theirs belongs to another role"),
        "{error}"
    );
    assert_eq!(
        session.run("insert into own values (1)").await,
        Err("ZF003".into())
    );
    session
        .must("alter role other login; grant usage on schema fencegate to other")
        .await;
    let other = server.url().replace("postgres@", "other@");
    let error = terminal.fail(1, &format!("fencegate uninstall --store {other}"));
    assert!(
        error.contains("connect as a superuser, or as the owner"),
        "{error}"
    );
    session.must("select fencegate.unprotect('theirs')").await;
    terminal.run("psql -v ON_ERROR_STOP=1 $DATABASE_URL -c 'call fencegate.uninstall()'");
    assert_eq!(session.text(SCHEMAS).await, "0");
}

#[tokio::test]
async fn objects_that_use_fencegate_are_named_and_stay() {
    let (_backend, mut session, terminal) = open().await;
    session
        .must(
            "create view held as select name from fencegate.fences;
             create policy guarded on a using (fencegate.is_guarded('f'));
             create table c (name text check (fencegate.is_fence_name(name)), copy fencegate.fences)",
        )
        .await;
    let error = terminal.fail(1, "fencegate uninstall");
    for name in [
        "view held",
        "policy guarded",
        "constraint c_name_check",
        "column copy",
    ] {
        assert!(error.contains(name), "{error}");
    }
    assert_eq!(session.run("insert into a values (1)").await, Err("ZF003".into()));
    session
        .must("drop view held; drop policy guarded on a; drop table c")
        .await;
    terminal.run("fencegate uninstall");
    assert_eq!(session.text(SCHEMAS).await, "0");
}
