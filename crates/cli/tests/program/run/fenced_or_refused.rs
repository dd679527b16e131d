//! In a database with protected tables, `fencegate run` keeps the protection on, or does not start its
//! command.

use rustix::process::Signal;
use testkit::{
    Backend, PgBouncer, Postgres, Session, baseline::V0_1_14, eventually, eventually::CONDITION_TIMEOUT,
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

use crate::terminal::{Terminal, exit_status};

pub(super) const RUN: &str = "fencegate run billing --ttl 10m --";
const SCHEDULED: &str = "fencegate run billing --once-for 2026-12-26 --ttl 10m -- echo ran";

const MODES: &str = "
    select string_agg(relation || ' ' || mode, ', ' order by relation::text collate \"C\")
      from fencegate.present_protections()
     where relation::text not in (
         select replace(protected_table, 'public.', '') from fencegate.lost_protections())";

/// Returns a database with these tables, after `protect --all-tables public`.
pub(super) async fn open(tables: &str) -> (Backend, Session, Terminal) {
    // Otherwise the doctor finds the server unsafe.
    let backend = Backend::on(Postgres::builder().durable().migrated().start().await).await;
    let (mut session, mut terminal) = (backend.session().await, Terminal::new());
    terminal.set_database(&backend.url);
    session.must(tables).await;
    terminal.run("fencegate protect --all-tables public --mode optional");
    (backend, session, terminal)
}

/// Returns the command that a refusal prints for its first table.
fn remedy(refusal: &str) -> &str {
    let (_, rest) = refusal
        .split_once("run:\n")
        .unwrap_or_else(|| panic!("{refusal}"));
    rest.lines().next().unwrap().trim()
}

#[tokio::test]
async fn new_replaced_and_damaged_tables_are_protected_before_the_command() {
    let (_backend, mut session, terminal) = open(
        "create table replaced (); create table damaged (); create table parent (); create table log ();
         create schema other; create table other.single (n int);
         select fencegate.protect('other.single', mode => 'optional', operations => 'update')",
    )
    .await;
    session
        .must(
            "create table added (); drop table replaced; create table replaced (); create table other.free ();
             drop trigger fencegate_row_insert on damaged; create table other.child () inherits (parent);
             drop trigger fencegate_row_update on other.single;
             drop trigger fencegate_row_delete on other.single;
             select fencegate.unprotect('log'); drop table log; create table log ()",
        )
        .await;
    std::fs::write(terminal.file("modes.sql"), MODES).unwrap();
    assert_eq!(
        terminal.run(&format!("{RUN} psql -XAt $DATABASE_URL -f modes.sql")),
        "added optional, damaged optional, other.child optional, other.single optional, parent optional, \
         replaced optional\n"
    );
    session
        .must("set fencegate.token = 'test'; insert into other.single values (1)")
        .await;
}

#[tokio::test]
async fn migration_protects_its_own_tables_even_in_a_protected_schema() {
    let (_backend, mut session, terminal) = open("").await;
    session
        .must("select fencegate.protect_schema('public', 'billing')")
        .await;
    let migrate = |table| format!("psql -Xq $DATABASE_URL -c 'create table {table} ()'");
    assert_eq!(terminal.run(&format!("{RUN} {} 2>&1", migrate("a"))), "");
    assert_eq!(session.text(MODES).await, "a optional");

    // Another job lacks the schema's token.
    terminal.fail(3, &format!("{RUN} sh -c \"{}; exit 3\"", migrate("b")));
    let refusal = terminal.fail(1, "fencegate run reports -- echo ran");
    assert!(
        remedy(&refusal).starts_with("fencegate run billing "),
        "{refusal}"
    );
    terminal.run(remedy(&refusal));
    assert_eq!(terminal.run("fencegate run reports -- echo ran"), "ran\n");
}

#[tokio::test]
async fn table_of_another_owner_stops_only_a_job_that_may_write_it() {
    let (backend, mut session, owner) =
        open("create role cron login; grant usage on schema fencegate to cron").await;
    let gateway = Terminal::with_gateway_on(&backend.url, &[]).await;
    let mut job = Terminal::new();
    job.set_database(&backend.url.replace("postgres@", "cron@"));
    session.must("create table \"Bill\" (n int, note text)").await;
    job.run(&format!("{RUN} true"));

    session.must("grant update (note) on \"Bill\" to cron").await;
    let refusal = job.fail(1, SCHEDULED);
    assert!(
        refusal.contains("was not started") && refusal.contains("As postgres"),
        "{refusal}"
    );
    job.fail(1, "fencegate run billing --once 1h -- echo ran");
    job.fail(
        1,
        &format!(
            "FENCEGATE_GATEWAY={} {SCHEDULED}",
            gateway.variable("FENCEGATE_GATEWAY")
        ),
    );
    job.run("fencegate run billing --explicit-token -- true");
    owner.run(remedy(&refusal));
    assert_eq!(job.run(SCHEDULED), "ran\n");
}

#[tokio::test]
async fn job_whose_role_has_no_grant_is_checked_through_the_store() {
    let (backend, mut session, mut terminal) = open("create role cron login").await;
    let gateway = Terminal::with_gateway_on(&backend.url, &[]).await;
    terminal.set("FENCEGATE_STORE", &backend.url);
    terminal.set_database(&backend.url.replace("postgres@", "cron@"));
    session
        .must("create table bill (); grant insert on bill to cron")
        .await;
    let insert = "psql -Xq $DATABASE_URL -c 'insert into bill default values' 2>&1";
    assert_eq!(terminal.run(&format!("{RUN} {insert}")), "");
    assert_eq!(session.text(MODES).await, "bill optional");

    let through_gateway = format!("--gateway {} -- {insert}", gateway.variable("FENCEGATE_GATEWAY"));
    let output = terminal.run(&format!("fencegate run billing {through_gateway}"));
    assert!(output.contains("the role cron may not use fencegate"), "{output}");
}

#[tokio::test]
async fn job_whose_role_is_read_only_runs() {
    let (backend, mut session, mut terminal) = open("create table bill as select 7 as n").await;
    let role = "create role report login; alter role report set default_transaction_read_only = on;
                grant usage on schema fencegate to report; grant select on bill to report";
    session.must(role).await;
    let gateway = Terminal::with_gateway_on(&backend.url, &[]).await;
    terminal.set("DATABASE_URL", &backend.url.replace("postgres@", "report@"));
    for locks in [
        format!("--store {}", backend.url),
        format!("--gateway {}", gateway.variable("FENCEGATE_GATEWAY")),
    ] {
        let run =
            format!("fencegate run billing --wait 20s {locks} -- psql -XAt $DATABASE_URL -c 'table bill'");
        assert_eq!(terminal.run(&run), "7\n", "{locks}");
    }
}

#[tokio::test]
async fn table_that_a_successful_command_leaves_unprotected_is_only_reported() {
    let (_backend, mut session, terminal) =
        open("create table bill (); select fencegate.protect('bill', 'billing')").await;
    let replace = "psql -Xq $DATABASE_URL -c 'drop table bill; create table bill ()'";
    let output = terminal.run(&format!(
        "fencegate run billing --once-for 2026-12-26 -- {replace} 2>&1"
    ));
    assert!(
        output.contains("the command has succeeded, but") && output.contains("public.bill"),
        "{output}"
    );
    assert_eq!(
        session
            .text("select fencegate.run_state('billing', '2026-12-26Z')")
            .await,
        "done"
    );
}

#[tokio::test]
async fn lost_enforce_mode_stops_the_jobs_of_its_fence_and_is_not_restored() {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    let mut session = backend.session().await;
    terminal.set_database(&backend.url);
    for (protection, fence) in [
        ("fence => 'billing'", "billing"),
        ("fence_column => 'n', fence_prefix => 't:'", "t:7"),
    ] {
        let tables = format!(
            "create table if not exists bill (n int); select fencegate.protect('bill', {protection});
             drop table bill; create table bill (n int)"
        );
        session.must(&tables).await;
        let run = format!("fencegate run {fence} -- true");
        let refusal = terminal.fail(1, &run);
        session.must("insert into bill values (7)").await;
        terminal.run("fencegate run other -- true");
        terminal.run(&format!("{} && {run}", remedy(&refusal)));
        assert_eq!(
            session.run("insert into bill values (7)").await,
            Err("ZF003".into())
        );
    }
}

#[tokio::test]
async fn new_partition_in_enforce_mode_is_protected_unless_it_is_busy() {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    let (mut session, mut writer) = (backend.session().await, backend.session().await);
    terminal.set_database(&backend.url);
    for (protection, fence, refusal) in [
        ("fence => 'load'", "load", "ZF003"),
        ("fence_column => 'n', fence_prefix => 't:'", "t:1", "ZF006"),
    ] {
        let tables = format!(
            "drop table if exists sale; create table sale (n int) partition by list (n);
             select fencegate.protect('sale', {protection}, operations => 'update, delete');
             create table sale_1 partition of sale for values in (1)"
        );
        session.must(&tables).await;
        let stored =
            "select concat_ws(' ', fence, fence_column, mode, operations) from fencegate.protections()";
        let (before, run) = (
            session.text(stored).await,
            format!("fencegate run {fence} -- true 2>&1"),
        );
        writer.must("begin; insert into sale values (1)").await;
        assert_eq!(terminal.run(&run), "");
        writer.must("commit").await;
        assert_eq!(terminal.run(&run), "");
        assert_eq!(session.run("truncate sale_1").await, Err(refusal.into()));
        assert_eq!(session.text(stored).await, before);
        assert_eq!(session.run("table sale").await, Ok(1));
    }
}

#[tokio::test]
async fn wait_for_a_busy_table_keeps_the_lease_and_lets_its_writers_go_on() {
    let (backend, mut session, terminal) = open("").await;
    session.must("create table bill ()").await;
    let mut writer = backend.session().await;
    writer.must("begin; insert into bill default values").await;
    let is_waiting = "select count(*) > 0 from pg_locks where relation = 'bill'::regclass and not granted";

    let mut stopped = terminal.start(SCHEDULED);
    session.until(is_waiting).await;
    session.must("insert into bill default values").await;
    stopped.signal(Signal::TERM);
    assert_eq!(exit_status(&mut stopped).await, 143, "{}", stopped.log());

    let mut run = terminal.start(&SCHEDULED.replace("10m", "6s"));
    let expiry = "select expires_at::text from fencegate.fences where name = 'billing' and held";
    session.until(&format!("select exists ({expiry})")).await;
    let first = session.text(expiry).await;
    eventually(CONDITION_TIMEOUT, async || session.text(expiry).await != first).await;
    writer.must("commit").await;
    assert_eq!(exit_status(&mut run).await, 0, "{}", run.log());
    assert!(run.log().contains("ran\n"), "{}", run.log());
    assert_eq!(session.text(MODES).await, "bill optional");
}

#[tokio::test]
async fn pooler_is_refused_if_the_database_has_optional_tables() {
    let (backend, mut session, mut terminal) = open("").await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 2).await;
    let gateway = Terminal::with_gateway_on(&backend.url, &[]).await;
    let direct_store = format!("FENCEGATE_STORE={}", backend.url);
    let through_gateway = format!("FENCEGATE_GATEWAY={}", gateway.variable("FENCEGATE_GATEWAY"));
    terminal.set_database(&pooler.url());
    for locks in ["", &direct_store, &through_gateway] {
        let refusal = terminal.fail(1, &format!("{locks} {SCHEDULED}"));
        for part in [
            "pooler",
            "Set DATABASE_URL to a direct",
            "--explicit-token",
            "unfenced",
        ] {
            assert!(refusal.contains(part), "{refusal}");
        }
        assert_eq!(
            terminal.run(&format!(
                "{locks} fencegate run billing --explicit-token -- true 2>&1"
            )),
            ""
        );
    }
    assert_eq!(session.run("select fencegate.jobs_without_token()").await, Ok(0));
    // The job does not use the pooler.
    let pooled_store = format!("FENCEGATE_STORE='{}'", pooler.url());
    assert_eq!(
        terminal.run(&format!(
            "{pooled_store} DATABASE_URL={} {SCHEDULED}",
            backend.url
        )),
        "ran\n"
    );
    for url in [
        "postgres://127.0.0.1:1/down?connect_timeout=1",
        "mysql://127.0.0.1:1/other",
    ] {
        terminal.run(&format!("DATABASE_URL='{url}' {direct_store} {RUN} true"));
    }
    session.must("delete from fencegate.optional_schema").await;
    assert_eq!(terminal.run(&format!("{RUN} true 2>&1")), "");
}

#[tokio::test]
async fn slow_pooler_is_waited_for_and_refused() {
    let (backend, _session, mut terminal) = open("").await;
    let pooler = PgBouncer::start(backend.postgres.as_ref().unwrap(), 2).await;
    let port = pooler
        .url()
        .parse::<sqlx::postgres::PgConnectOptions>()
        .unwrap()
        .get_port();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        // No response for the first login, nor for the three connections that look for the cause.
        let mut silent = Vec::new();
        while silent.len() < 4 {
            silent.push(listener.accept().await.unwrap());
        }
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    terminal.set("FENCEGATE_STORE", &backend.url);
    terminal.set(
        "DATABASE_URL",
        &format!("postgres://postgres@{address}/postgres?connect_timeout=2"),
    );
    let mut run = terminal.start(&format!("{RUN} echo ran"));
    assert_eq!(exit_status(&mut run).await, 1, "{}", run.log());
    assert!(
        run.log().contains("leads to a connection pooler"),
        "{}",
        run.log()
    );
}

#[tokio::test]
async fn url_that_only_the_job_can_use_is_reported_if_it_matters() {
    let (backend, mut session, mut terminal) = open("").await;
    terminal.set("FENCEGATE_STORE", &backend.url);
    let unknown_role = backend.url.replace("postgres@", "only_in_the_container@");
    // After a success, `run` would also report that the token has never arrived.
    let run = |url: &str| {
        terminal.run(&format!(
            "DATABASE_URL='{url}' {RUN} sh -c 'echo ran; exit 3' 2>&1; test $? = 3"
        ))
    };
    let output = run(&unknown_role);
    assert!(
        output.contains("cannot check") && output.ends_with("ran\n"),
        "{output}"
    );
    assert_eq!(run("mysql://127.0.0.1:1/other"), "ran\n");
    session.must("delete from fencegate.optional_schema").await;
    assert_eq!(run(&unknown_role), "ran\n");
}

#[tokio::test]
async fn upgrade_lets_stored_optional_tables_see_the_hash() {
    let (server, mut session) = V0_1_14.restore().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&server.url());
    session
        .must(
            "create table queue (n int); insert into queue values (1);
             select fencegate.protect('queue', mode => 'optional', operations => 'update')",
        )
        .await;
    let error = terminal.fail(1, &format!("{RUN} true"));
    assert!(error.contains("fencegate migrate"), "{error}");
    terminal.run("fencegate migrate");
    assert_eq!(session.run("select fencegate.lost_protections()").await, Ok(0));
    terminal.set(
        "PGAPPNAME",
        terminal.run(&format!("{RUN} printenv PGAPPNAME")).trim(),
    );
    let error = terminal.fail(1, "psql -X $DATABASE_URL -c 'update queue set n = 2'");
    assert!(error.contains("is stale"), "{error}");
    terminal.run("psql -X $DATABASE_URL -c 'insert into queue values (3)' -c 'delete from queue'");
}
