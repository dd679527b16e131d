//! What an operator sees and does in the incidents of docs/operations/incidents.md.

use std::time::Duration;

use fencegate::client::Client;
use testkit::{
    Backend, Etcd, Postgres, Redis, Session,
    backend::{etcd_url, name},
    eventually,
    eventually::CONDITION_TIMEOUT,
};

use crate::terminal::{Terminal, json};

fn terminal_on(backend: &Backend) -> Terminal {
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    terminal
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

#[tokio::test]
async fn history_keeps_who_forced_a_release_and_why() {
    let backend = Backend::postgres().await;
    for (terminal, operator) in [
        (Terminal::with_sqlite(), "ada on "),
        (terminal_on(&backend), "ada on "),
        (
            Terminal::with_gateway(&["--allow-force-release"]).await,
            "anonymous",
        ),
    ] {
        terminal.acquire("billing");
        terminal.run("USER=ada fencegate lease release billing --force --reason 'hangs &\nwaits'");
        terminal.run("fencegate lease release billing --force --reason 'it was free'");
        let history = json(&terminal.run("fencegate history billing --json"));
        assert_contains(history[0]["forced_by"].as_str().unwrap(), operator);
        assert_contains(&terminal.run("fencegate history billing"), ": hangs & waits\n");
    }
    let mut session = backend.session().await;
    session
        .must("select fencegate.acquire('f', '1 h'), fencegate.force_release('f', reason => 'why')")
        .await;
    let line = session
        .text("select * from fencegate.history_report('f') offset 1")
        .await;
    assert_contains(&line, "postgres: why");
}

#[tokio::test]
async fn forced_release_says_that_the_lock_in_etcd_remains() {
    let (backend, etcd) = tokio::join!(Backend::postgres(), Etcd::start());
    let terminal = terminal_on(&backend);
    let gateway = Terminal::with_gateway(&["--allow-force-release"]).await;
    let release = "fencegate lease release billing --force";
    for (terminal, store) in [(terminal, backend.url.as_str()), (gateway, "sqlite:gateway.db")] {
        let servers = format!("--store '{store}' --locks {}", etcd_url(&etcd));
        let acquire = format!("fencegate lease acquire billing --ttl 10m {servers}");
        terminal.run(&acquire);
        for _ in 0..2 {
            assert_contains(&terminal.run(release), "its lock in etcd may still block");
        }
        terminal.fail(75, &acquire);
        assert_contains(
            &terminal.run(&format!("fencegate lease show billing {servers}")),
            "none: only a lock in the lock service",
        );
        assert_eq!(
            terminal.run(&format!("{release} {servers}")),
            "billing is released\n"
        );
        terminal.run(&format!("fencegate run billing --wait 0s {servers} -- true"));
    }
}

#[tokio::test]
async fn holder_is_known_until_the_release() {
    let backend = Backend::postgres().await;
    let lease = backend
        .locks
        .acquire("f", Duration::from_secs(600))
        .await
        .unwrap();
    let holder = backend.locks.holder("f").await.unwrap().unwrap();
    assert_eq!(holder.number, Some(lease.token().number()));
    lease.release().await.unwrap();
    assert_eq!(backend.locks.holder("f").await.unwrap(), None);

    let terminal = Terminal::with_gateway(&[]).await;
    let client = Client::new(terminal.variable("FENCEGATE_GATEWAY")).unwrap();
    assert_eq!(client.holder(&name("f")).await.unwrap(), None);
    terminal.run("fencegate run f -- true");
    assert_eq!(client.holder(&name("f")).await.unwrap(), None);
    terminal.run("fencegate lease acquire f --ttl 10m --label worker-7");
    assert_eq!(
        client.holder(&name("f")).await.unwrap().unwrap().label,
        "worker-7"
    );
}

#[tokio::test]
async fn strip_shows_failed_missing_and_overdue_times() {
    let backend = Backend::postgres().await;
    let terminal = terminal_on(&backend);
    let run = "fencegate run nightly --once-for";
    let strip = || terminal.run("fencegate history nightly --times");
    terminal.run(&format!("{run} 2026-01-01 -- true"));
    terminal.fail(1, &format!("{run} 2026-01-02 -- false"));
    terminal.run(&format!("{run} 2026-01-04 -- true && {run} 2026-01-05 -- true"));
    assert_contains(&strip(), "[.X?..]");
    assert_contains(&strip(), "? 2026-01-03T00:00:00Z missing");
    terminal.run(&format!("{run} 2026-01-02 --backfill -- true"));
    assert_contains(&strip(), "[..?..]");

    // A success that the history has dropped is not missing.
    let two_days_later = "update fencegate.ended_lease set granted_at = granted_at - interval '52 h';
        delete from fencegate.ended_lease where scheduled_for = '2026-01-04Z'";
    backend.session().await.must(two_days_later).await;
    assert_contains(&strip(), "[..?..??]");
}

#[tokio::test]
async fn gateway_exports_the_last_success_of_monitored_jobs_only() {
    let backend = Backend::postgres().await;
    terminal_on(&backend).run("fencegate run nightly -- true && fencegate run unlisted -- true");
    let terminal = Terminal::with_gateway_on(&backend.url, &["--monitor-job", "nightly,never"]).await;
    let metrics = || terminal.run("curl -s $FENCEGATE_GATEWAY/metrics");
    let gauge = |fence: &str| {
        let series = format!("fencegate_job_last_success_timestamp_seconds{{fence=\"{fence}\"}} ");
        metrics()
            .lines()
            .find_map(|line| line.strip_prefix(&series)?.parse::<i64>().ok())
    };
    eventually(CONDITION_TIMEOUT, async || {
        gauge("never") == Some(0) && gauge("nightly").is_some()
    })
    .await;
    let age = time::OffsetDateTime::now_utc().unix_timestamp() - gauge("nightly").unwrap();
    assert!(age.abs() < 600, "{age}");
    assert_eq!(gauge("unlisted"), None);
}

#[tokio::test]
async fn gateway_records_table_and_key_of_a_refused_write_for_operators() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("create table invoice (id text primary key, note text)")
        .await;
    let terminal = Terminal::with_gateway_on(&backend.url, &["--table", "invoice:fence=billing"]).await;
    let token = terminal.acquire("billing");
    session.must("select fencegate.force_release('billing')").await;
    terminal.run(&format!(
        r#"curl -s -X PUT -H 'Fencing-Token: {token}' -H 'Content-Type: application/json' \
           -d '{{"note": "secret"}}' $FENCEGATE_GATEWAY/v1/fences/billing/tables/invoice/A-4711"#
    ));
    eventually(CONDITION_TIMEOUT, async || {
        terminal.run("fencegate rejections").contains("A-4711")
    })
    .await;
    assert_eq!(session.text("select count(*) from invoice").await, "0");
    assert!(
        !session
            .text("select r::text from fencegate.rejection r")
            .await
            .contains("secret")
    );

    let report = "select string_agg(line, ' ') from fencegate.status_report() line";
    assert_contains(&session.text(report).await, "A-4711");
    session
        .must("create role app; grant usage on schema fencegate to app; set role app")
        .await;
    let shown = session.text(report).await;
    assert!(
        shown.contains("(table invoice)") && !shown.contains("A-4711"),
        "{shown}"
    );
}

#[tokio::test]
async fn doctor_names_an_unreadable_table_and_accepts_a_single_role() {
    let server = Postgres::builder().durable().start().await;
    let mut session = Session::open(&server.url()).await;
    session.must("create role gateway login").await;
    session.must("create database shop owner gateway").await;
    let mut shop = Session::open(&server.url_of("shop")).await;
    shop.must("create table invoice (id int primary key)").await;
    let mut terminal = Terminal::new();
    terminal.set(
        "DATABASE_URL",
        &format!("postgres://gateway@127.0.0.1:{}/shop", server.port()),
    );
    terminal.run("fencegate migrate && fencegate doctor");
    let doctor = "fencegate doctor --table invoice:fence=billing";
    assert_contains(
        &terminal.run(&format!("! {doctor}")),
        "may not read the table invoice",
    );
    shop.must("grant all on invoice to gateway").await;
    assert!(
        !terminal
            .run(&format!("{doctor} || true"))
            .contains("may not read")
    );
}

#[tokio::test]
async fn full_redis_is_not_healthy() {
    let redis = Redis::builder().set("maxmemory", 1).start().await;
    let doctor = format!(
        "fencegate doctor --store sqlite:a.db --locks {}; test $? = 69",
        redis.url()
    );
    assert_contains(&Terminal::new().run(&doctor), "it cannot grant locks");
}

#[test]
fn leader_warns_of_an_sqlite_file_unless_store_names_it() {
    let lead = |flags| {
        Terminal::new().run(&format!(
            "DATABASE_URL=sqlite:a.db fencegate run a --lead {flags} -- true 2>&1"
        ))
    };
    assert_contains(&lead(""), "a leader of its own");
    assert!(!lead("--store sqlite:a.db").contains("a leader of its own"));
}

#[test]
fn unlock_suggests_a_forced_release() {
    let error = Terminal::new().fail(2, "fencegate unlock billing");
    assert!(
        error.contains("lease release billing --force") && !error.contains("unprotect"),
        "{error}"
    );
}
