//! Every status is true: after an error nothing is written later, and a success is durable.

use std::time::Duration;

use fencegate_gateway::http::Config;
use futures::future::join_all;
use testkit::{PgBouncer, Proxy, Session, gateway::HttpRequest};

use super::{INVOICES, ServedTables, on_both_paths, serve};

on_both_paths! {
    write_that_gives_up_behind_an_index_is_not_committed_later
    slow_write_is_cancelled_at_the_write_timeout
    write_whose_connection_breaks_is_over_before_its_answer
    serialization_failure_is_retried_a_few_times
    fatal_error_of_a_pooler_hides_no_commit
    success_that_changes_nothing_waits_for_the_standby
}

const INVOICE: &str = "/v1/fences/billing/tables/invoice/7";
const TABLES: &[&str] = &["invoice:fence=billing"];

/// Counts the writes that still wait for a lock or in a trigger. A failed statement stays `active` for a moment
/// after Postgres has sent its error.
const ACTIVE_WRITES: &str = "select count(*) from pg_stat_activity
                              where wait_event_type in ('Lock', 'Timeout') and query like '%written as%'";

/// Lets each update sleep for as many seconds as its note says.
const SLOW_TRIGGER: &str = "
    create function slow() returns trigger language plpgsql as $$
        begin perform pg_sleep(new.note::float8); return new; end $$;
    create trigger slow before update on invoice for each row execute function slow();";

fn impatient() -> Config {
    let mut config = Config::default();
    config.write_timeout = Duration::from_secs(3);
    config
}

fn set_note(served: &ServedTables, token: &str, note: &str) -> HttpRequest {
    let request = served.client.request("PATCH", INVOICE).token(token);
    request.body(format!(r#"{{"note": "{note}"}}"#))
}

async fn write_that_gives_up_behind_an_index_is_not_committed_later(triggers: &str) {
    let mut served = ServedTables::start_with(&[INVOICES, triggers], TABLES, impatient()).await;
    let token = served.client.acquire("billing").await;
    // The statement is prepared from here on, and waits for the table only when it is executed.
    set_note(&served, &token, "early").await.expect(200);
    let mut migration = served.backend.session().await;
    migration.must("begin; create index on invoice (note)").await;
    let problem = set_note(&served, &token, "late").await.problem(503, "store-busy");
    assert_eq!(problem["retryable"], true);
    assert_eq!(served.sql.text(ACTIVE_WRITES).await, "0");
    migration.must("commit; begin; lock invoice; commit").await;
    assert_eq!(served.rows("invoice").await, "(7,f,early)");
}

async fn slow_write_is_cancelled_at_the_write_timeout(triggers: &str) {
    let mut served = ServedTables::start_with(&[INVOICES, SLOW_TRIGGER, triggers], TABLES, impatient()).await;
    let token = served.client.acquire("billing").await;
    let pooler = PgBouncer::start(served.backend.postgres.as_ref().unwrap(), 4).await;
    for _ in ["direct", "pooled"] {
        let problem = set_note(&served, &token, "600")
            .await
            .problem(503, "statement-cancelled");
        assert_eq!(problem["retryable"], false);
        assert!(
            problem["detail"].as_str().unwrap().contains("--write-timeout"),
            "{problem}"
        );
        assert_eq!(served.sql.text(ACTIVE_WRITES).await, "0");
        served.client = serve(&pooler.url(), TABLES, impatient()).await;
    }
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
}

#[tokio::test]
async fn login_with_an_assumed_role_cancels_its_write_at_the_timeout() {
    let roles = "
        create role app; create role gateway login noinherit in role app; alter role gateway set role app;
        grant usage on schema fencegate to app; grant all on invoice to app;
        grant all on all tables in schema fencegate to app;
        grant all on all routines in schema fencegate to app";
    let mut served = ServedTables::start(&[INVOICES, roles], TABLES).await;
    let token = served.client.acquire("billing").await;
    let server = served.backend.postgres.as_ref().unwrap();
    let pooler = PgBouncer::start_with_startup(server, 4, "user=gateway").await;
    let mut blocker = served.backend.session().await;
    for url in [served.backend.url.replace("postgres@", "gateway@"), pooler.url()] {
        served.client = serve(&url, TABLES, impatient()).await;
        blocker.must("begin; select from invoice for update").await;
        set_note(&served, &token, "late").await.problem(503, "store-busy");
        blocker.must("commit; begin; lock invoice; commit").await;
        assert_eq!(served.rows("invoice").await, "(7,f,first)");
    }
}

#[tokio::test]
async fn slow_write_is_not_blamed_on_a_lock_that_it_waited_for_briefly() {
    let locked_once = "
        create sequence attempts;
        create function locked_once() returns trigger language plpgsql as $$ begin
            if nextval('attempts') = 1 then perform pg_advisory_xact_lock(1); end if;
            return new;
        end $$;
        create trigger locked_once before update on invoice for each row execute function locked_once();";
    let mut config = Config::default();
    config.write_timeout = Duration::from_secs(6);
    let mut served = ServedTables::start_with(&[INVOICES, SLOW_TRIGGER, locked_once], TABLES, config).await;
    let token = served.client.acquire("billing").await;
    served.sql.must("select pg_advisory_lock(1)").await;
    let write = tokio::spawn(set_note(&served, &token, "600").into_future());
    served
        .sql
        .until("select pg_advisory_unlock(1) from pg_locks where not granted")
        .await;
    write.await.unwrap().problem(503, "statement-cancelled");
    assert_eq!(served.sql.text("select last_value from attempts").await, "1");
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
}

#[tokio::test]
async fn trigger_that_releases_all_advisory_locks_is_cancelled_too() {
    let cleanup = "
        create function cleanup() returns trigger language plpgsql as $$
            begin perform pg_advisory_unlock_all(); return new; end $$;
        create trigger cleanup before update on invoice for each row execute function cleanup();";
    let mut served = ServedTables::start_with(&[INVOICES, SLOW_TRIGGER, cleanup], TABLES, impatient()).await;
    let token = served.client.acquire("billing").await;
    set_note(&served, &token, "600")
        .await
        .problem(503, "statement-cancelled");
    assert_eq!(served.sql.text(ACTIVE_WRITES).await, "0");
}

#[tokio::test]
async fn write_may_take_as_long_as_the_write_timeout_allows() {
    let mut served = ServedTables::invoices(SLOW_TRIGGER).await;
    let token = served.client.acquire("billing").await;
    set_note(&served, &token, "6").await.expect(200);
    assert_eq!(served.rows("invoice").await, "(7,f,6)");
}

#[tokio::test]
async fn trigger_that_swallows_the_cancel_is_terminated() {
    let stubborn = "
        create function stubborn() returns trigger language plpgsql as $$ begin
            loop begin perform pg_sleep(600); exception when query_canceled then null; end; end loop;
        end $$;
        create trigger stubborn before update on invoice for each row execute function stubborn()";
    let mut served = ServedTables::start_with(&[INVOICES, stubborn], TABLES, impatient()).await;
    let token = served.client.acquire("billing").await;
    set_note(&served, &token, "late")
        .await
        .problem(503, "statement-cancelled");
    assert_eq!(served.sql.text(ACTIVE_WRITES).await, "0");
}

async fn write_whose_connection_breaks_is_over_before_its_answer(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let port = served.backend.postgres.as_ref().unwrap().port();
    let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
    let url = served
        .backend
        .url
        .replace(&port.to_string(), &proxy.addr().port().to_string());
    served.client = serve(&url, TABLES, Config::default()).await;
    let token = served.client.acquire("billing").await;
    let mut other = served.backend.session().await;
    other.must("begin; select from invoice for update").await;
    let write = tokio::spawn(set_note(&served, &token, "late").into_future());
    served
        .sql
        .until("select count(*) = 1 from pg_locks where not granted")
        .await;
    // Postgres does not notice that its client is gone, and would go on to commit.
    proxy.cut();
    let response = write.await.unwrap();
    if triggers.is_empty() {
        let problem = response.problem(503, "outcome-unknown");
        assert_eq!(problem["may_still_commit"], false);
    } else {
        response.problem(503, "store-unavailable");
    }
    assert_eq!(served.sql.text(ACTIVE_WRITES).await, "0");
    other.must("commit").await;
    assert_eq!(served.rows("invoice").await, "(7,f,first)");
}

async fn fatal_error_of_a_pooler_hides_no_commit(triggers: &str) {
    let mut served = ServedTables::invoices(triggers).await;
    let port = served.backend.postgres.as_ref().unwrap().port();
    let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
    let url = served
        .backend
        .url
        .replace(&port.to_string(), &proxy.addr().port().to_string());
    served.client = serve(&url, TABLES, Config::default()).await;
    let token = served.client.acquire("billing").await;
    let commit = if triggers.is_empty() {
        "note-"
    } else {
        "commit and chain"
    };
    for code in ["58000", "XX000", "57P01", "08P01"] {
        let fields = format!("SFATAL\0VFATAL\0C{code}\0Mthe server is gone\0\0");
        let error = [
            b"E",
            &(fields.len() as u32 + 4).to_be_bytes()[..],
            fields.as_bytes(),
        ]
        .concat();
        let _replaced =
            proxy.replace_reply(move |sent| String::from_utf8_lossy(sent).contains(commit), error);
        let response = set_note(&served, &token, &format!("note-{code}")).await;
        assert_eq!(served.rows("invoice").await, format!("(7,f,note-{code})"));
        response.problem(503, "outcome-unknown");
    }
}

async fn serialization_failure_is_retried_a_few_times(triggers: &str) {
    let create = "
        create sequence attempts;
        create function conflict() returns trigger language plpgsql as $$
            begin perform nextval('attempts'); raise serialization_failure; end $$;
        create trigger conflict before update on invoice for each row execute function conflict();";
    let mut served = ServedTables::invoices(&format!("{create}{triggers}")).await;
    let token = served.client.acquire("billing").await;
    set_note(&served, &token, "x").await.problem(503, "store-busy");
    assert_eq!(served.sql.text("select last_value from attempts").await, "4");
}

/// Postgres reports a success with a warning when the wait for a standby is cancelled.
async fn success_that_changes_nothing_waits_for_the_standby(triggers: &str) {
    let create = "create function idle() returns int return 1;";
    let functions = ["idle:fence=billing"];
    let mut served = ServedTables::with_functions(&[INVOICES, create, triggers], TABLES, &functions).await;
    let token = served.client.acquire("billing").await;
    require_missing_standby(&mut served.sql, &served.backend.url).await;
    for (method, path, body) in [
        ("DELETE", "tables/invoice/8", ""),
        ("PATCH", "tables/invoice/7", "{}"),
        ("POST", "tables/invoice", "[]"),
        ("POST", "functions/idle", "{}"),
        ("DELETE", "records/absent", ""),
    ] {
        let request = served
            .client
            .request(method, &format!("/v1/fences/billing/{path}"));
        let response = tokio::spawn(request.token(&token).body(body).into_future());
        served.sql.until(CANCEL_WAITING_COMMIT).await;
        let problem = response.await.unwrap().problem(503, "outcome-unknown");
        assert_eq!(problem["may_still_commit"], path.starts_with("records"));
        let needs_new_lease = problem["detail"].as_str().unwrap().contains("acquire a new one");
        assert_eq!(problem["may_still_commit"], needs_new_lease);
    }
}

pub const CANCEL_WAITING_COMMIT: &str =
    "select bool_or(pg_cancel_backend(pid)) from pg_stat_activity where wait_event = 'SyncRep'";

/// Returns when commits wait for a standby that does not exist.
pub async fn require_missing_standby(admin: &mut Session, url: &str) {
    admin
        .must("alter system set synchronous_standby_names = 'missing'")
        .await;
    admin.must("select pg_reload_conf()").await;
    let mut probe = Session::open(url).await;
    let pid = probe.pid;
    let probing = tokio::spawn(async move {
        while probe
            .run("select pg_logical_emit_message(true, '', '')")
            .await
            .is_ok()
        {}
    });
    let marked = format!("from pg_stat_activity where pid = {pid}");
    admin
        .until(&format!(
            "select pg_terminate_backend(pid) {marked} and wait_event = 'SyncRep'"
        ))
        .await;
    probing.await.unwrap();
    admin.until(&format!("select count(*) = 0 {marked}")).await;
}

/// What keeps the writes of the fence `a` waiting, and a table whose rows of the fence `b` stay free.
const OBSTACLES: [(&str, &str); 3] = [
    ("select from account where ledger = 'a' for update", "account"),
    ("lock account", "other_account"),
    ("select pg_advisory_xact_lock(1)", "account"),
];

#[tokio::test]
async fn waiting_writes_of_one_fence_hold_up_no_other_fence() {
    let create = "
        create table account (id int primary key, ledger text, n int);
        insert into account select id, case id when 0 then 'b' else 'a' end from generate_series(0, 40) id;
        create table other_account (like account including all); insert into other_account values (0, 'b');
        -- A slow trigger: it polls, and so waits for no lock.
        create function slow() returns trigger language plpgsql as $$ begin
            while not pg_try_advisory_xact_lock_shared(1) loop perform pg_sleep(0.05); end loop;
            return new;
        end $$;
        create trigger slow before update on account for each row when (new.ledger = 'a') execute function slow()";
    let tables = ["account:fence-column=ledger", "other_account:fence-column=ledger"];
    let mut served = ServedTables::start(&[create], &tables).await;
    let (a, b) = (served.client.acquire("a").await, served.client.acquire("b").await);
    let mut other_program = served.backend.session().await;
    for (obstacle, free_table) in OBSTACLES {
        other_program.must(&format!("begin; {obstacle}")).await;
        let write = |id| {
            let request = served
                .client
                .request("PATCH", &format!("/v1/fences/a/tables/account/{id}"));
            tokio::spawn(request.token(&a).body(r#"{"n": 1}"#).into_future())
        };
        let waiting: Vec<_> = (1..=40).map(write).collect();
        served
            .sql
            .until(&ACTIVE_WRITES.replace("count(*)", "count(*) >= 6"))
            .await;
        let requests = "(GET|PATCH) b/tables/$table/0 | token: $b | {\"n\": 2} -> 200";
        served
            .client
            .exchange([("table", free_table), ("b", &b)], requests)
            .await;
        assert!(waiting.iter().all(|write| !write.is_finished()), "{obstacle}");
        other_program.must("commit").await;
        for response in join_all(waiting).await {
            response.unwrap().expect(200);
        }
    }
}
