//! `fencegate doctor` fails if `serve` cannot start with the same settings.

use std::net::TcpListener;

use sqlx::{Connection, Executor, SqliteConnection};

use crate::{
    support::{Postgres, Session},
    terminal::Terminal,
};

#[track_caller]
fn assert_both_fail(terminal: &Terminal, settings: &str, cause: &str) {
    std::fs::write(terminal.file("fencegate.toml"), settings).unwrap();
    let output = terminal.run("! timeout 60 fencegate serve");
    assert!(!output.contains("listening"), "{settings}");
    let report = terminal.fail(69, "fencegate doctor >&2");
    let names_cause = |line: &str| line.contains("DOWN") && line.contains(cause);
    assert!(report.lines().any(names_cause), "{settings}: {report}");
}

#[tokio::test]
async fn invalid_settings_and_files_fail_both() {
    let terminal = Terminal::new();
    terminal.run("fencegate migrate --store sqlite:newer.db");
    let url = format!("sqlite:{}", terminal.file("newer.db").display());
    let mut newer = SqliteConnection::connect(&url).await.unwrap();
    newer
        .execute("update migration set version = version * 2")
        .await
        .unwrap();
    for (settings, cause) in [
        ("clients = 'missing.toml'", "missing.toml"),
        ("tls_certificate = 'missing.pem'\ntls_key = 'a'", "missing.pem"),
        ("jwt_algorithm = 'RS256'", "JWTs need a key"),
        ("advertise = 'nonsense'", "--advertise"),
        ("listen = '0.0.0.0:0'", "there is no authentication"),
        // No machine can bind a link-local address without its interface.
        ("listen = '[fe80::1]:0'", "cannot listen"),
        ("table = 'invoice'", "needs Postgres"),
        ("store = 'sqlite:missing/a.db'", "cannot be written"),
        ("store = 'sqlite:newer.db'", "newer than this program"),
    ] {
        assert_both_fail(&terminal, settings, cause);
    }
}

#[tokio::test]
async fn what_postgres_rejects_fails_both() {
    let server = Postgres::builder().durable().start().await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url());
    terminal.set("FENCEGATE_LISTEN", "127.0.0.1:0");
    terminal.run("fencegate migrate");
    let create = "create table invoice (id int primary key);
                  create function pay(id int) returns int return 1;
                  create role app login; grant usage on schema fencegate to app";
    Session::open(&server.url()).await.must(create).await;
    terminal.run("fencegate doctor --table invoice:fence=f --function pay:fence=f --time-zone Europe/Berlin");
    for (settings, cause) in [
        ("table = 'mistyped:fence=f'", "table mistyped"),
        ("table = 'invoice:fence-column=mistyped'", "mistyped"),
        ("table = 'invoice:fence=f,invoice:fence=g'", "twice"),
        ("function = 'mistyped:fence=f'", "function mistyped"),
        ("function = 'pay:fence-argument=mistyped'", "mistyped"),
        ("function = 'pay:fence=f'\ntime_zone = 'Nowhere'", "Nowhere"),
        ("table = 'invoice:fence=f'\ndate_style = 'odd'", "odd"),
    ] {
        assert_both_fail(&terminal, settings, cause);
    }
    terminal.set("DATABASE_URL", &server.url().replace("postgres@", "app@"));
    assert_both_fail(
        &terminal,
        "function = 'mistyped:fence=f'",
        "may not run a gateway",
    );
}

#[test]
fn address_in_use_is_no_failure_because_the_gateway_may_be_running() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let report = Terminal::new().run(&format!("fencegate doctor --listen {address}"));
    assert!(report.contains(&format!("{address} is in use")), "{report}");
}

#[tokio::test]
async fn check_of_a_gateway_alone_needs_none_of_its_files() {
    let terminal = Terminal::with_gateway(&[]).await;
    terminal.run("FENCEGATE_CLIENTS=missing.toml fencegate doctor");
}
