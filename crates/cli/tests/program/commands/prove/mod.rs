//! `fencegate prove` finds the update that a lock with a timeout loses, and none where Postgres keeps two copies apart.

mod applications;

use rustix::process::Signal;
use testkit::{Etcd, Postgres, Redis, Session, eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::{Terminal, json};

/// The account has 100, and each copy of the job adds 10.
async fn open() -> (Postgres, Terminal) {
    let (server, mut terminal) = (Postgres::start().await, Terminal::new());
    terminal.set_database(&server.url());
    terminal.set(
        "SCRIPTS",
        concat!(
            env!("CARGO_WORKSPACE_DIR"),
            "/crates/cli/tests/program/commands/prove"
        ),
    );
    terminal.set("JOB", "psql -Xq -v ON_ERROR_STOP=1 -v locking= -f add_ten.sql");
    terminal.run(
        "cp $SCRIPTS/* .
        psql -Xq $DATABASE_URL -c 'create table account (id int primary key, balance int)' \\
                               -c 'insert into account values (1, 100)'",
    );
    (server, terminal)
}

#[track_caller]
fn assert_update_is_lost(terminal: &Terminal, arguments: &str) {
    let output = terminal.run(&format!(
        "fencegate prove --json {arguments} $DATABASE_URL; test $? = 4"
    ));
    let lost = &json(&output)["lost_update"];
    assert_eq!(lost["table"], "public.account", "{output}");
    assert_eq!(
        lost["columns"]["balance"],
        serde_json::json!(["100", "110", "110"])
    );
}

#[track_caller]
fn assert_nothing_is_lost(terminal: &Terminal, command: &str) {
    let output = terminal.run(&format!("fencegate prove -- {command} $DATABASE_URL"));
    assert!(
        output.starts_with("PASSED: no late write has committed.\n\nTrials: 1\n"),
        "{output}"
    );
}

#[tokio::test]
async fn redis_py_loses_an_update() {
    let ((_server, terminal), redis) = (open().await, Redis::start().await);
    let lock = format!("/usr/bin/python3 redis_lock.py {}", redis.port());
    assert_update_is_lost(&terminal, &format!("-- {lock} $JOB"));
}

/// `etcdctl lock` acquires a `concurrency.Mutex`.
#[tokio::test]
async fn mutex_of_etcd_loses_an_update() {
    let ((_server, terminal), etcd) = (open().await, Etcd::start().await);
    let lock = format!("etcdctl --endpoints {} lock account --ttl 2", etcd.endpoint());
    assert_update_is_lost(&terminal, &format!("-- {lock} -- $JOB"));
}

#[tokio::test]
async fn row_lock_loses_nothing() {
    let (_server, terminal) = open().await;
    assert_nothing_is_lost(&terminal, "$JOB -v locking='for update' --single-transaction");
}

#[tokio::test]
async fn table_lock_loses_nothing() {
    let (_server, terminal) = open().await;
    let job =
        "psql -Xq -v ON_ERROR_STOP=1 -v locking= --single-transaction -c 'lock table account' -f add_ten.sql";
    assert_nothing_is_lost(&terminal, job);
}

#[tokio::test]
async fn line_of_a_function_may_end_with_a_quoted_name() {
    let (server, terminal) = open().await;
    let function = r#"create function deposit() returns void language plpgsql as $$ begin
        perform from account;
        update "account"
           set balance = balance + 10 where id = 1;
    end $$"#;
    Session::open(&server.url()).await.must(function).await;
    let output = terminal.run("fencegate prove -- psql -Xqc 'select deposit()' $DATABASE_URL");
    assert!(output.contains("PASSED"), "{output}");
}

#[tokio::test]
async fn protected_table_loses_nothing() {
    let (_server, terminal) = open().await;
    terminal.run("fencegate migrate && fencegate protect account --fence account");
    assert_nothing_is_lost(&terminal, "fencegate run account --ttl 2s -- $JOB");
}

#[tokio::test]
async fn suggested_commands_make_the_job_safe_and_prove_it() {
    let (_server, terminal) = open().await;
    let options = "--table account --pause 2m --test-database postgres";
    let report = terminal.run(&format!(
        "fencegate prove {options} -- $JOB $DATABASE_URL; test $? = 4"
    ));
    let commands: Vec<_> = report
        .lines()
        .filter(|line| line.starts_with("  fencegate "))
        .collect();
    let proof = report.lines().last().unwrap();
    assert!(
        proof.starts_with(&format!("  fencegate prove {options} -- ")),
        "{report}"
    );
    let output = terminal.run(&commands.join(" && "));
    assert!(
        output.contains("PASSED: no late write has committed."),
        "{output}"
    );
    // A writer without a token is still accepted.
    terminal.run("psql -Xqc 'update account set balance = 0' $DATABASE_URL");
}

#[tokio::test]
async fn login_with_an_assumed_role_sees_its_stopped_write() {
    let (server, mut terminal) = open().await;
    let roles = "create role app; alter table account owner to app;
                 create role job login noinherit in role app; alter role job set role app";
    Session::open(&server.url()).await.must(roles).await;
    terminal.set_database(&server.url().replace("postgres@", "job@"));
    let output = terminal.run("fencegate prove --json -- $JOB $DATABASE_URL; test $? = 4");
    assert!(output.contains("update account set"), "{output}");
}

/// The second copy reads the orders, and then waits until the first one has committed its change of the account.
#[tokio::test]
async fn later_writes_of_a_transaction_are_tested() {
    let (_server, terminal) = open().await;
    let job = "-- sh -c 'psql -Xq -v ON_ERROR_STOP=1 -f pay_orders.sql $DATABASE_URL'";
    let prepare = "psql -Xq $DATABASE_URL -c 'drop table if exists purchase' -c 'create table purchase (id int primary key, paid bool)' \
        -c 'insert into purchase values (1, false)'";
    terminal.run(prepare);
    let output = terminal.run(&format!("fencegate prove --json {job}; test $? = 4"));
    assert_eq!(
        json(&output)["lost_update"]["table"],
        "public.purchase",
        "{output}"
    );
    terminal.run(prepare);
    let output = terminal.run(&format!("fencegate prove --table purchase {job}; test $? = 3"));
    assert!(output.contains("waited for a row in another one"), "{output}");
}

#[tokio::test]
async fn interrupted_run_leaves_no_triggers() {
    let (server, terminal) = open().await;
    for signal in [Signal::INT, Signal::KILL] {
        let mut prove = terminal.start("fencegate prove -- $JOB $DATABASE_URL");
        eventually(CONDITION_TIMEOUT, async || {
            prove.log().contains("one copy is stopped")
        })
        .await;
        prove.signal(signal);
        eventually(CONDITION_TIMEOUT, async || prove.ended().is_some()).await;
        let mut session = Session::open(&server.url()).await;
        session
            .until("select count(*) = 0 from pg_trigger where tgname ~ 'fencegate_prove'")
            .await;
    }
}

#[tokio::test]
async fn database_that_others_use_has_to_be_confirmed() {
    let (server, terminal) = open().await;
    let _other_program = Session::open(&server.url()).await;
    let error = terminal.fail(1, "fencegate prove -- $JOB $DATABASE_URL");
    assert!(
        error.contains("may be a production database: 1 other sessions use it"),
        "{error}"
    );
    terminal.fail(1, "fencegate prove --test-database other -- $JOB $DATABASE_URL");
    assert_update_is_lost(&terminal, "--test-database postgres -- $JOB");
}

#[tokio::test]
async fn production_name_has_to_be_confirmed() {
    let (server, terminal) = open().await;
    for (names, expected) in [
        (["shop_prod", "proddb", "PgLive2"], "its name says so"),
        (["products", "delivery", "nonprod"], "on any table"),
    ] {
        for name in names {
            terminal.run(&format!("createdb --maintenance-db $DATABASE_URL {name}"));
            let url = server.url_of(name);
            let error = terminal.fail(1, &format!("DATABASE_URL={url} fencegate prove -- true"));
            assert!(error.contains(expected), "{error}");
        }
    }
}

#[tokio::test]
async fn run_in_another_database_is_not_disturbed() {
    let (server, terminal) = open().await;
    let mut slow = terminal.start("fencegate prove -- sh -c \"sleep 4; $JOB $DATABASE_URL\"");
    eventually(CONDITION_TIMEOUT, async || {
        slow.log().contains("one copy is stopped")
    })
    .await;
    let other = server.url_of("other");
    terminal.run(&format!(
        "createdb --maintenance-db $DATABASE_URL other
        psql -Xq {other} -c 'create table account as select 1 id, 100 balance'
        DATABASE_URL={other} fencegate prove -- $JOB {other}; test $? = 4"
    ));
    eventually(CONDITION_TIMEOUT, async || slow.ended().is_some()).await;
    assert_eq!(slow.ended().unwrap().code(), Some(4), "{}", slow.log());
}

#[tokio::test]
async fn failure_of_the_second_connection_names_its_cause() {
    let (server, mut terminal) = open().await;
    terminal.run("psql -X $DATABASE_URL -c 'create role app login connection limit 1'");
    terminal.set("DATABASE_URL", &server.url().replace("postgres@", "app@"));
    terminal.set("PGCONNECT_TIMEOUT", "10");
    let error = terminal.fail(69, "fencegate prove --test-database postgres -- true");
    assert!(error.contains("too many connections"), "{error}");
}

#[tokio::test]
async fn job_under_run_whose_token_is_dropped_is_told_so() {
    let (_server, terminal) = open().await;
    terminal.run("fencegate migrate && fencegate protect --all-tables public --mode optional");
    let job = "fencegate run f --ttl 2s -- env -u PGOPTIONS -u PGAPPNAME $JOB $DATABASE_URL";
    let output = terminal.run(&format!("fencegate prove -- {job}; test $? = 4"));
    assert!(
        output.contains("has reached it without a token") && !output.contains("--all-tables"),
        "{output}"
    );
}
