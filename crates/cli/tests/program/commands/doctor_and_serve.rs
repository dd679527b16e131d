//! `fencegate doctor` fails if `serve` cannot start with the same settings, and warns if that depends on the
//! machine.

use std::net::TcpListener;

use sqlx::{Connection, Executor, SqliteConnection};
use testkit::{
    Postgres, Session, certificates::write_certificates, eventually, eventually::CONDITION_TIMEOUT,
};

use crate::terminal::Terminal;

#[track_caller]
fn assert_both_fail(terminal: &Terminal, settings: &str, cause: &str) {
    std::fs::write(terminal.file("fencegate.toml"), settings).unwrap();
    let output = terminal.run("! fencegate serve");
    assert!(!output.contains("listening"), "{settings}");
    let report = terminal.fail(69, "fencegate doctor >&2");
    let names_cause = |line: &str| line.contains("DOWN") && line.contains(cause);
    assert!(report.lines().any(names_cause), "{settings}: {report}");
}

#[tokio::test]
async fn invalid_settings_and_files_fail_both() {
    let terminal = Terminal::new();
    terminal.run("echo junk > junk; fencegate migrate --store sqlite:newer.db");
    let url = format!("sqlite:{}", terminal.file("newer.db").display());
    let mut newer = SqliteConnection::connect(&url).await.unwrap();
    newer
        .execute("update migration set version = version * 2")
        .await
        .unwrap();
    for (settings, cause) in [
        ("clients = 'junk'", "junk"),
        ("tls_certificate = 'junk'\ntls_key = 'junk'", "junk"),
        // A file that is missing hides no mistake.
        ("clients = 'junk'\ntls_certificate = 'a'\ntls_key = 'b'", "junk"),
        (
            "clients = 'a'\njwt_algorithm = 'RS256'\njwt_keys = ['b', 'junk']",
            "junk",
        ),
        ("clients = 'a'\ntls_key = 'b'", "needed together"),
        ("clients = 'a'\nlisten = '0.0.0.0:0'", "TLS"),
        ("jwt_algorithm = 'RS256'", "JWTs need a key"),
        ("advertise = 'nonsense'", "--advertise"),
        ("listen = '0.0.0.0:0'", "there is no authentication"),
        ("table = 'invoice'", "needs Postgres"),
        ("store = 'sqlite:newer.db'", "newer than this program"),
    ] {
        assert_both_fail(&terminal, settings, cause);
    }
}

#[tokio::test]
async fn what_cannot_be_read_or_checked_here_is_a_warning() {
    let terminal = Terminal::new();
    write_certificates(&terminal.file(""));
    let public = "listen = '0.0.0.0:0'\nclients = 'no.toml'\ntls_certificate = 'no.pem'\ntls_key = 'no.key'";
    let jwts = "listen = '0.0.0.0:0'\nallow_plaintext = true\njwt_algorithm = 'RS256'\njwt_keys = ['no.pem']";
    let client_ca = "tls_certificate = 'server.pem'\ntls_key = 'server.key'\ntls_client_ca = 'no.pem'\n\
                     tls_require_client_certificate = true";
    let postgres = "store = 'postgres://127.0.0.1:1/app?sslmode=verify-full";
    for (settings, causes) in [
        (public, "no.toml,no.pem,no.key"),
        (jwts, "no.pem"),
        (client_ca, "no.pem"),
        ("tls_certificate = 'server.pem'\ntls_key = 'no.key'", "no.key"),
        (
            "store = 'file:no.url'\nlocks = 'file:no.locks'\ntable = 'invoice'",
            "no.url,no.locks",
        ),
        ("store = 'file:no.url'\nlocks = 'postgres'", "no.url"),
        (&format!("{postgres}&sslrootcert=no.pem'"), "no.pem"),
        (
            "store = 'sqlite:a.db'\nlocks = 'etcds://127.0.0.1:1?ca=no.pem'",
            "no.pem",
        ),
        (
            "store = 'sqlite:a.db'\nlocks = 'rediss://127.0.0.1:1?cert=no.pem&key=no.key'",
            "no.pem,no.key",
        ),
        #[cfg(feature = "zookeeper-tls")]
        (
            "store = 'sqlite:a.db'\nlocks = 'zookeepers://127.0.0.1:1?ca=no.pem'",
            "no.pem",
        ),
        ("store = 'sqlite:missing/a.db'", "cannot be written"),
        // No machine can bind a link-local address without its interface.
        (
            "listen = '[fe80::1]:0'\nallow_unauthenticated = true\nallow_plaintext = true",
            "cannot listen",
        ),
    ] {
        std::fs::write(terminal.file("fencegate.toml"), settings).unwrap();
        let report = terminal.fail(3, "fencegate doctor >&2");
        for cause in causes.split(',') {
            let names_cause = |line: &str| line.contains("WARNING") && line.contains(cause);
            assert!(report.lines().any(names_cause), "{settings}: {report}");
        }
    }
    terminal.fail(
        3,
        "FENCEGATE_STORE=file:no.url fencegate doctor --config /dev/null >&2",
    );
    terminal.fail(2, "touch empty.url; fencegate doctor --store file:empty.url");
    terminal.fail(
        2,
        "echo \"store = 'file:no.url'\" > fencegate.toml; fencegate serve",
    );
}

#[tokio::test]
async fn missing_schema_is_no_failure_if_the_gateway_can_migrate() {
    let server = Postgres::builder().durable().start().await;
    let mut session = Session::open(&server.url()).await;
    session.must("create role gateway login").await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url().replace("postgres@", "gateway@"));
    assert_both_fail(&terminal, "migrate = true", "may not migrate");
    for grant in [
        "grant create on database postgres to gateway",
        "revoke create on database postgres from gateway; create schema fencegate authorization gateway",
    ] {
        session.must(grant).await;
        assert!(
            terminal
                .run("fencegate doctor")
                .contains("migrates when it starts")
        );
    }
    terminal.fail(69, "fencegate doctor --migrate=false >&2");
    let report = terminal.fail(3, "fencegate doctor --table invoice:fence=f >&2");
    assert!(report.contains("cannot be checked yet"), "{report}");
    terminal.run("fencegate migrate && fencegate doctor");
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
        ("function = 'pay(int):fence=f'", "Write pay, without arguments"),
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

#[tokio::test]
async fn fence_that_looks_like_a_pattern_is_named_and_changes_no_exit_status() {
    let server = Postgres::builder().durable().start().await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url());
    terminal.set("FENCEGATE_LISTEN", "127.0.0.1:0");
    terminal.run("fencegate migrate");
    let mut session = Session::open(&server.url()).await;
    let create = "create table invoice (id int primary key); create table job (id int primary key);
                  create function pay(id int) returns int return 1";
    session.must(create).await;
    for (names, is_pattern) in [
        (
            "* tenant:* tenant:{id} tenant:{} {tenantId}:jobs tenant:${name} tenant:<id> tenant:%s",
            "true",
        ),
        (
            "billing tenant: {billing}:daily lock:{user:7} tenant:{7} {42} top-5%-sale",
            "false",
        ),
    ] {
        for name in names.split(' ') {
            let query = format!("select (fencegate.pattern_warning('{name}') is not null)::text");
            assert_eq!(session.text(&query).await, is_pattern, "{name}");
        }
    }

    let count = |output: &str, name: &str| {
        output
            .replace('\\', "")
            .matches(&format!("{name}\" looks like a pattern"))
            .count()
    };
    let output = terminal.run("fencegate protect invoice --fence 'tenant:*' 2>&1");
    assert_eq!(count(&output, "tenant:*"), 1, "{output}");
    let output =
        terminal.run("fencegate protect invoice --fence-column id --fence-prefix 'tenant:{id}' 2>&1");
    assert_eq!(count(&output, "tenant:{id}"), 1, "{output}");
    assert_eq!(count(&terminal.run("fencegate doctor"), "tenant:{id}"), 1);

    let served = "--table 'invoice,job:fence=job:*' --function 'pay:fence-argument=id:fence-prefix=pay:*'";
    let report = terminal.run(&format!("fencegate doctor {served}"));
    let _gateway = terminal.start(&format!("fencegate serve {served} > out 2> log"));
    let read = |file| std::fs::read_to_string(terminal.file(file)).unwrap_or_default();
    eventually(CONDITION_TIMEOUT, async || read("out").contains("listening")).await;
    for output in [report, read("log")] {
        for name in ["tenant:{id}", "job:*", "pay:*"] {
            assert_eq!(count(&output, name), 1, "{name}: {output}");
        }
    }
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
