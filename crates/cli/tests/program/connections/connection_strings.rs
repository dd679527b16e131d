//! The program makes of a connection string what psql does, or says why it cannot.

use std::{
    fs::{Permissions, set_permissions},
    os::unix::fs::{PermissionsExt, chown},
    time::Duration,
};

use fencegate::{PrimaryPool, internal::database::postgres as database};
use serde_json::json;
use tempfile::TempDir;
use testkit::{
    Postgres, Session, certificates::write_certificates, eventually, eventually::CONDITION_TIMEOUT,
    gateway::HttpClient, postgres,
};

use crate::terminal::{Terminal, exit_status, side_by_side};

const CASES: &str = include_str!("connection_strings.txt");

/// The password `s3 c+r:t'`, hashed with one iteration. The usual 4,096 are slow in a debug build.
const VERIFIER: &str = "SCRAM-SHA-256$1:c2FsdA==$\
    eYIzZO6r0sGInsxFS7vBrM/RG+sr9lgfMXY5eX6r7wo=:sQTc+MWSvVucykTuAVLTBK+VtMW4GYd6KCZFtWYcSZg=";

const ACCESS_RULES: &str = "local all all trust
    host all postgres 127.0.0.1/32 trust
    hostssl all cert 127.0.0.1/32 trust clientcert=verify-ca
    host all app 127.0.0.1/32 scram-sha-256\n";

/// The files that the cases name, beside the certificates.
const FILES: &str = r#"
    printf '%s\n' '# comment' malformed '*:1:*:app:wrong' "127.0.0.1:$PORT:shop:app:s3 c+r\\:t'" \
        "*:*:app:app:s3 c+r\\:t'" > passwords
    cp passwords public-passwords; chmod 644 public-passwords; chmod 600 passwords client.key
    printf '%s\n' '[first]' port=1 '[shop]' host=127.0.0.1 "port=$PORT" user=app dbname=shop sslmode=disable \
        passfile=passwords '[commented] # no TLS' sslmode=disable '[repeated]' dbname=shop dbname=app \
        '[twice] # old' dbname=shop '[twice]' dbname=app '[weakened]' sslmode=require sslmode=disable \
        options=-cgeqo=off options=-cunknown=on > services
    cp services pg_service.conf
    for home in home-with-root home-with-list; do
        mkdir -p $home/.postgresql; cp ca.pem $home/.postgresql/root.crt
    done
    touch home-with-list/.postgresql/root.crl"#;

/// Starts a server with TLS and a Unix socket, which logs each login. Returns the folder of its socket, too.
async fn start(terminal: &Terminal) -> (Postgres, TempDir) {
    let folder = postgres::folder();
    let path = folder.path().display();
    std::fs::create_dir(terminal.file("other")).unwrap();
    write_certificates(&terminal.file("other"));
    write_certificates(&terminal.file("."));
    for file in ["ca.pem", "server.pem", "server.key"] {
        std::fs::copy(terminal.file(file), folder.path().join(file)).unwrap();
    }
    set_permissions(folder.path().join("server.key"), Permissions::from_mode(0o600)).unwrap();
    // The terminal has no privileges, and must reach the socket.
    set_permissions(&folder, Permissions::from_mode(0o755)).unwrap();
    let owner = postgres::other_user().map(|(user, _)| user);
    chown(folder.path().join("server.key"), owner, None).unwrap();
    std::fs::write(folder.path().join("rules"), ACCESS_RULES).unwrap();
    let server = Postgres::builder()
        .set("ssl", "on")
        .set("ssl_cert_file", format!("{path}/server.pem"))
        .set("ssl_key_file", format!("{path}/server.key"))
        .set("ssl_ca_file", format!("{path}/ca.pem"))
        .set("hba_file", format!("{path}/rules"))
        .set("unix_socket_directories", &path)
        .set("log_connections", "on");
    let server = server.start().await;
    let mut session = Session::open(&server.url()).await;
    session
        .must(&format!(
            "create role app superuser login password '{VERIFIER}'; create role cert superuser login"
        ))
        .await;
    for database in ["shop", "app", "my shop"] {
        session.must(&format!("create database \"{database}\"")).await;
        let url = server.url_of(&database.replace(' ', "%20"));
        terminal.run(&format!("fencegate migrate --store {url}"));
    }
    (server, folder)
}

/// Runs a client. Returns what it printed, and its role, database and use of TLS if it succeeded.
fn connect(
    terminal: &Terminal,
    server: &mut Postgres,
    script: &str,
    string: &str,
) -> (String, Option<String>) {
    let earlier = server.process().log().len();
    let output = terminal.command(script).env("STRING", string).output().unwrap();
    let log = server.process().log().split_off(earlier);
    let login = output.status.success().then(|| {
        let (_, login) = log.rsplit_once("connection authorized: ").expect(&log);
        let login = login.lines().next().unwrap();
        let (role_and_database, _) = login.split_once(" application_name=").unwrap();
        format!("{role_and_database} tls={}", login.contains("SSL enabled"))
    });
    (String::from_utf8(output.stderr).unwrap(), login)
}

#[tokio::test]
async fn connection_strings_mean_what_they_mean_to_psql() {
    let terminal = Terminal::new();
    let (mut server, sockets) = start(&terminal).await;
    terminal.run(&format!("PORT={}; {FILES}", server.port()));
    let cases = CASES
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut differences = Vec::new();
    for case in cases {
        let line = case
            .replace("$URL", "postgres://app:s3%20c+r:t'@127.0.0.1:$PORT/shop")
            .replace("$KEYWORDS", "host=127.0.0.1 port=$PORT user=app dbname=shop")
            .replace("$PORT", &server.port().to_string())
            .replace("$SOCKETS", sockets.path().to_str().unwrap());
        let [outcome, variables, string] = line.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
            panic!("malformed: {case}");
        };
        let [(of_psql, psql), (printed, fencegate)] = ["psql -Xw -c select -d", "fencegate status --store"]
            .map(|client| {
                connect(
                    &terminal,
                    &mut server,
                    &format!("{variables} {client} \"$STRING\""),
                    string,
                )
            });
        let (outcome, text) = outcome.split_once(' ').unwrap_or((outcome, ""));
        let found = match (&psql, &fencegate) {
            (Some(psql), Some(fencegate)) if psql == fencegate => "connects",
            (Some(_), Some(_)) => "differs",
            (None, None) => "fails",
            (Some(_), None) => "only-psql",
            (None, Some(_)) => "only-fencegate",
        };
        if found != outcome || !printed.contains(text) || printed.contains("c+r") {
            differences.push(format!(
                "{case}\n  psql: {psql:?} {of_psql}\n  fencegate: {fencegate:?} {printed}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn unusable_certificate_or_key_is_named_and_is_no_outage() {
    let terminal = Terminal::new();
    let (server, _sockets) = start(&terminal).await;
    terminal.run("for f in client.key client.pem ca.pem; do sed /-----/d $f | base64 -d > $f.der; done");
    let url = format!("postgres://cert@127.0.0.1:{}/shop", server.port());
    let several = url.replace('@', "@127.0.0.1:1,");
    let cases = [
        (
            &url,
            "sslcert=gone.pem&sslkey=client.key",
            "gone.pem in sslcert cannot be read",
        ),
        (
            &several,
            "sslcert=client.pem&sslkey=gone.key",
            "gone.key in sslkey cannot be read",
        ),
        (
            &url,
            "sslcert=client.pem&sslkey=client.key.der",
            "client.key.der in sslkey must contain a key",
        ),
        (
            &url,
            "sslcert=client.pem.der&sslkey=client.key",
            "client.pem.der in sslcert must contain a cert",
        ),
        (
            &url,
            "sslcert=client.pem&sslkey=server.key",
            "server.key in sslkey: keys may not be consistent",
        ),
        (&url, "sslcert=ca.pem", "ca.pem in sslcert needs its key"),
        (
            &url,
            "sslkey=client.key",
            "client.key in sslkey needs its certificate",
        ),
        (
            &url,
            "sslmode=verify-full&sslrootcert=ca.pem.der",
            "ca.pem.der in sslrootcert must contain a cert",
        ),
        (
            &url,
            "sslcert=client.pem&sslkey=$(base64 < client.key | tr -d '\\n')",
            "used: sslkey cannot be read",
        ),
    ];
    side_by_side(cases, |(url, parameters, expected)| {
        let error = terminal.fail(1, &format!("fencegate status --store \"{url}?{parameters}\""));
        assert!(error.contains(expected), "{parameters}: {error}");
    });
}

#[tokio::test]
async fn unusable_certificate_is_ignored_if_the_server_has_no_tls() {
    let server = Postgres::builder().migrated().start().await;
    Terminal::new().run(&format!(
        "fencegate status --store '{}?sslcert=gone.pem'",
        server.url()
    ));
}

#[tokio::test]
async fn key_that_is_missing_during_a_rotation_is_an_outage() {
    let terminal = Terminal::new();
    let (server, _sockets) = start(&terminal).await;
    let (certificate, key) = (terminal.file("client.pem"), terminal.file("client.key"));
    let files = format!("sslcert={}&sslkey={}", certificate.display(), key.display());
    let url = format!("postgres://cert@127.0.0.1:{}/shop?{files}", server.port());
    let pool = PrimaryPool::open(&url).unwrap();
    let _connection = database::acquire(&pool).await.unwrap();
    std::fs::remove_file(&key).unwrap();
    let error = pool.problem().await.unwrap();
    assert!(
        error.is_retryable() && error.to_string().contains("client.key in sslkey"),
        "{error}"
    );
}

/// An agent beside the gateway may write the key only after the gateway has started.
#[tokio::test]
async fn gateway_starts_without_its_key_and_works_once_that_appears() {
    let files = Terminal::new();
    let (server, _sockets) = start(&files).await;
    let (certificate, key) = (files.file("client.pem"), files.file("late.key"));
    let parameters = format!("sslcert={}&sslkey={}", certificate.display(), key.display());
    let url = format!("postgres://cert@127.0.0.1:{}/shop?{parameters}", server.port());
    let terminal = Terminal::with_gateway_on(&url, &[]).await;
    let (_, port) = terminal.variable("FENCEGATE_GATEWAY").rsplit_once(':').unwrap();
    let client = HttpClient::new(port.parse().unwrap());
    client
        .lease("a", json!({}))
        .await
        .problem(503, "store-unavailable");

    files.run("cp client.key late.key");
    eventually(CONDITION_TIMEOUT, async || {
        client.get("/readyz").await.status == 200
    })
    .await;
    client.acquire("a").await;
}

#[test]
fn command_of_run_keeps_its_empty_variables() {
    let print = r#"sh -c 'env | grep -e ^PGSSL -e EMPTY'"#;
    let printed = Terminal::with_sqlite().run(&format!("PGSSLCERT= fencegate run a -- {print}"));
    assert_eq!(printed, "PGSSLCERT=\n");
}

#[tokio::test]
async fn usual_parameters_of_jdbc_cause_no_warning() {
    let terminal = Terminal::new();
    let (server, _sockets) = start(&terminal).await;
    let url = format!("{}?ssl=true&sslmode=require", server.url_of("shop"));
    let printed = terminal.run(&format!("fencegate status --store '{url}' 2>&1"));
    assert!(!printed.contains("WARN"), "{printed}");
}

#[tokio::test]
async fn gateway_reads_a_replaced_root_certificate() {
    let terminal = Terminal::new();
    let (server, _sockets) = start(&terminal).await;
    let root = terminal.file("other/ca.pem");
    let store = format!(
        "{}?sslmode=verify-full&sslrootcert={}",
        server.url_of("shop"),
        root.display()
    );
    let client = Terminal::with_gateway_on(&store, &[]).await;
    client.fail(69, "fencegate status");
    terminal.run("cp ca.pem other/ca.pem");
    eventually(CONDITION_TIMEOUT, async || {
        client
            .command("fencegate status")
            .output()
            .unwrap()
            .status
            .success()
    })
    .await;
}

#[tokio::test]
async fn connect_timeout_waits_for_a_server_that_wakes_up() {
    /// Longer than the program waits without `connect_timeout`.
    const WAKING_TIME: Duration = Duration::from_secs(8);
    let (terminal, server) = (Terminal::new(), Postgres::start().await);
    terminal.run(&format!("fencegate migrate --store {}", server.url()));
    server.stop();
    let mut commands = ["migrate", "status"].map(|command| {
        terminal.start(&format!(
            "fencegate {command} --store '{}?connect_timeout=60'",
            server.url()
        ))
    });
    tokio::time::sleep(WAKING_TIME).await;
    server.cont();
    for command in &mut commands {
        assert_eq!(exit_status(command).await, 0, "{}", command.log());
    }
}
