//! The program connects to a Postgres that psql connects to, or names the remedy.

use std::{
    fs::Permissions,
    os::unix::fs::{PermissionsExt, chown},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tempfile::TempDir;
use testkit::{
    Postgres, Session, certificates::write_certificates, eventually, eventually::CONDITION_TIMEOUT,
    ports::Port, postgres,
};

use crate::terminal::Terminal;

/// The field of a certificate that says X.509 version 3, in DER.
const VERSION_3: [u8; 5] = [0xa0, 3, 2, 1, 2];

/// Starts a server with a self-signed certificate, `server.crt` in the folder. `edit` may change its DER.
async fn start(parameters: CertificateParams, edit: fn(&mut [u8])) -> (Postgres, TempDir) {
    let (folder, key) = (postgres::folder(), KeyPair::generate().unwrap());
    let mut der = parameters.self_signed(&key).unwrap().der().to_vec();
    edit(&mut der);
    let lines: Vec<_> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    let pem = format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    );
    let (certificate_file, key_file) = (folder.path().join("server.crt"), folder.path().join("server.key"));
    std::fs::write(&certificate_file, pem).unwrap();
    std::fs::write(&key_file, key.serialize_pem()).unwrap();
    std::fs::set_permissions(&key_file, Permissions::from_mode(0o600)).unwrap();
    chown(&key_file, postgres::other_user().map(|(user, _)| user), None).unwrap();
    let server = Postgres::builder()
        .durable()
        .set("ssl_cert_file", certificate_file.display())
        .set("ssl_key_file", key_file.display());
    // Only now, because the test's own sessions cannot use every certificate.
    let server = server.start().await;
    let mut session = Session::open(&server.url()).await;
    session.must("alter system set ssl = on").await;
    session.must("select pg_reload_conf()").await;
    let url = format!("{}?sslmode=require", server.url());
    eventually(CONDITION_TIMEOUT, async || psql_connects(&url)).await;
    (server, folder)
}

fn psql_connects(url: &str) -> bool {
    let mut psql = postgres::command("psql");
    // It looks for a client certificate there, and may run as another user.
    let output = psql.env("HOME", "/").args([url, "-c", "select"]).output();
    output.unwrap().status.success()
}

/// Returns a URL that reaches the same server, with an address that does not count as loopback.
fn as_remote(url: &str) -> String {
    url.replace("127.0.0.1", "0.0.0.0")
}

async fn allow_only(server: &mut Postgres, connection_type: &str) {
    let rule = format!("{connection_type} all all 127.0.0.1/32 trust\n");
    std::fs::write(server.data().join("pg_hba.conf"), rule).unwrap();
    server.process().signal(rustix::process::Signal::HUP);
    let refused = if connection_type == "hostssl" {
        "disable"
    } else {
        "require"
    };
    let url = format!("{}?sslmode={refused}", server.url());
    eventually(CONDITION_TIMEOUT, async || !psql_connects(&url)).await;
}

#[tokio::test]
async fn certificate_of_version_1_is_passed_over_only_on_loopback() {
    let (mut server, _folder) = start(CertificateParams::default(), |der| {
        let version = der.windows(5).position(|field| field == VERSION_3).unwrap();
        der[version + 4] = 0;
    })
    .await;
    let (terminal, url) = (Terminal::new(), server.url());
    let log = terminal.run(&format!("fencegate migrate --store {url} 2>&1"));
    assert!(log.contains("connected without TLS"), "{log}");
    let closed = Port::reserve();
    let two_hosts = url.replace('@', &format!("@127.0.0.1:{},", closed.number()));
    terminal.run(&format!("fencegate run f --store {two_hosts} -- true"));
    let report = terminal.fail(3, &format!("fencegate doctor --store {url} >&2"));
    assert!(
        report.contains("not encrypted") && report.contains("version 1"),
        "{report}"
    );

    let status = |store: &str| format!("fencegate status --store '{store}'");
    terminal.run(&status(&url.replace("127.0.0.1", "localhost")));
    terminal.run(&status(&format!(
        "{}?hostaddr=127.0.0.1",
        url.replace("127.0.0.1", "db.invalid")
    )));
    let remote = as_remote(&url);
    for store in [
        &remote,
        &as_remote(&two_hosts),
        &format!("{url}?hostaddr=0.0.0.0"),
    ] {
        let error = terminal.fail(69, &status(store));
        assert!(
            error.contains("sslmode=disable") && error.contains("X.509 version 1: replace it"),
            "{error}"
        );
    }
    terminal.run(&status(&format!("{remote}?sslmode=disable")));

    let error = terminal.fail(69, &format!("fencegate status --store '{url}?sslmode=require'"));
    assert!(error.contains("X.509 version 1: replace it"), "{error}");
    allow_only(&mut server, "hostssl").await;
    let error = terminal.fail(69, &format!("fencegate status --store {url}"));
    assert!(error.contains("X.509 version 1: replace it"), "{error}");
}

#[tokio::test]
async fn prefer_and_allow_follow_the_rules_of_the_server() {
    let (mut server, _folder) = start(CertificateParams::default(), |_| {}).await;
    let (terminal, url) = (Terminal::new(), as_remote(&server.url()));
    let log = terminal.run(&format!("fencegate migrate --store {url} 2>&1"));
    assert!(!log.contains("TLS"), "{log}");
    for (connection_type, works, fails) in [
        ("hostssl", "allow", "disable"),
        ("hostnossl", "prefer", "require"),
    ] {
        allow_only(&mut server, connection_type).await;
        terminal.run(&format!("fencegate status --store '{url}?sslmode={works}'"));
        let error = terminal.run(&format!(
            "! fencegate status --store '{url}?sslmode={fails}' 2>&1"
        ));
        assert!(error.contains("pg_hba.conf"), "{error}");
    }
}

#[tokio::test]
async fn remote_server_without_tls_needs_no_sslmode() {
    let server = Postgres::builder().start().await;
    Terminal::new().run(&format!("fencegate migrate --store {}", as_remote(&server.url())));
}

#[tokio::test]
async fn certificates_that_only_openssl_verifies_get_a_remedy() {
    let mut authority = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let mut common_name = CertificateParams::default();
    common_name
        .distinguished_name
        .push(rcgen::DnType::CommonName, "127.0.0.1");
    for (parameters, remedy) in [(authority, "CA:FALSE"), (common_name, "subjectAltName")] {
        let (server, folder) = start(parameters, |_| {}).await;
        let root = folder.path().join("server.crt");
        let url = format!(
            "{}?sslmode=verify-full&sslrootcert={}",
            server.url(),
            root.display()
        );
        assert!(psql_connects(&url));
        let error = Terminal::new().fail(69, &format!("fencegate migrate --store '{url}'"));
        assert!(error.contains(remedy), "{error}");
    }
}

#[tokio::test]
async fn authorities_of_the_system_count_unless_sslrootcert_names_a_file() {
    let (server, folder) = start(CertificateParams::new(["127.0.0.1".to_owned()]).unwrap(), |_| {}).await;
    let terminal = Terminal::new();
    let migrate = format!("fencegate migrate --store '{}?sslrootcert=system'", server.url());
    let error = terminal.fail(69, &migrate);
    assert!(error.contains("UnknownIssuer"), "{error}");
    let unusable = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let root = std::fs::read_to_string(folder.path().join("server.crt")).unwrap();
    std::fs::write(terminal.file("system.pem"), root + unusable).unwrap();
    terminal.run(&format!("SSL_CERT_FILE=system.pem {migrate}"));

    let other = postgres::folder();
    write_certificates(other.path());
    let status = |parameters: &str| {
        let store = format!("{}?{parameters}", server.url());
        format!("SSL_CERT_FILE=system.pem fencegate status --store '{store}'")
    };
    terminal.run(&status("sslmode=verify-full"));
    let other_root = format!("sslmode=verify-ca&sslrootcert={}/ca.pem", other.path().display());
    let error = terminal.fail(69, &status(&other_root));
    assert!(error.contains("UnknownIssuer"), "{error}");
    let own_root = format!(
        "sslmode=verify-ca&sslrootcert={}/server.crt",
        folder.path().display()
    );
    // A build that has built-in authorities would warn here.
    assert_eq!(terminal.fail(0, &status(&own_root)), "");
}

#[tokio::test]
async fn doctor_blames_an_unreadable_file_only_if_it_has_caused_the_failure() {
    let (server, _folder) = start(CertificateParams::default(), |_| {}).await;
    let (terminal, up) = (Terminal::new(), server.url());
    terminal.run(&format!("fencegate migrate --store {up}"));
    let closed = Port::reserve();
    let down = format!("postgres://127.0.0.1:{}/app", closed.number());
    let stranger = up.replace("postgres@", "stranger@");
    let no_socket = "postgres:///app".to_owned();
    let client_files = "sslmode=require&sslcert=no.pem&sslkey=no.key";
    for (url, parameters, status, expected) in [
        (&up, "sslrootcert=no.pem", 0, "No problems found"),
        (&up, client_files, 3, "WARNING  no.pem cannot be read"),
        (&up, client_files, 3, "WARNING  no.key cannot be read"),
        (&down, client_files, 69, "Connection refused"),
        (&down, "sslrootcert=no.pem", 69, "Connection refused"),
        (
            &down,
            "sslmode=disable&sslrootcert=no.pem",
            69,
            "Connection refused",
        ),
        (
            &stranger,
            "sslrootcert=no.pem",
            69,
            "role \"stranger\" does not exist",
        ),
        (&no_socket, "host=/no/folder&sslrootcert=no.pem", 69, "DOWN"),
        (&up, "sslmode=odd&sslrootcert=no.pem", 1, "sslmode is unknown"),
    ] {
        let report = terminal.fail(
            status,
            &format!("fencegate doctor --store '{url}?{parameters}' >&2"),
        );
        assert!(report.contains(expected), "{url}?{parameters}: {report}");
    }
}

/// `doctor` fails for a table if the login that reads the server's time zone fails. That login has another
/// driver than the pool.
#[tokio::test]
async fn login_for_the_time_zone_has_the_credentials_and_the_certificates_of_the_pool() {
    let folder = postgres::folder();
    write_certificates(folder.path());
    let path = |name: &str| folder.path().join(name);
    std::fs::set_permissions(path("server.key"), Permissions::from_mode(0o600)).unwrap();
    chown(
        path("server.key"),
        postgres::other_user().map(|(user, _)| user),
        None,
    )
    .unwrap();
    let rules = "host all postgres 127.0.0.1/32 trust
                 hostssl all all 127.0.0.1/32 scram-sha-256 clientcert=verify-ca
                 local all all scram-sha-256\n";
    std::fs::write(path("hba"), rules).unwrap();
    let server = Postgres::builder()
        .migrated()
        .durable()
        .set("ssl", "on")
        .set("ssl_ca_file", path("ca.pem").display())
        .set("ssl_cert_file", path("server.pem").display())
        .set("ssl_key_file", path("server.key").display())
        .set("hba_file", path("hba").display())
        .set("unix_socket_directories", folder.path().display())
        .start()
        .await;
    let create = r#"create role "a/b" login superuser password 'p@ss %41';
                    create table invoice (id int primary key)"#;
    Session::open(&server.url()).await.must(create).await;

    let mut terminal = Terminal::new();
    terminal.set("PGPASSWORD", "p@ss %41");
    let folder = folder.path().display();
    let login = format!("user=a/b dbname=postgres port={}", server.port());
    let client = format!("sslcert={folder}/client.pem sslkey={folder}/client.key");
    for server in [
        format!("host=127.0.0.1 sslmode=verify-full sslrootcert={folder}/ca.pem {client}"),
        format!("host=db.invalid hostaddr=127.0.0.1 sslmode=require {client}"),
        format!("host=127.0.0.1 sslmode=allow {client}"),
        format!("host={folder}"),
    ] {
        let doctor = format!("fencegate doctor --store '{login} {server}' --table invoice:fence=f");
        let report = terminal.run(&format!("{doctor} || test $? = 3"));
        assert!(report.contains("functions can be served"), "{server}: {report}");
    }
}
