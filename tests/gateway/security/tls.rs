//! TLS and client certificates.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::Arc,
};

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose::ServerAuth, KeyPair};
use rustix::process::Signal;
use rustls::{
    AlertDescription, ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde_json::json;
use testkit::{
    eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{Authority, ClientsFile, Program},
};

pub const TLS_ARGUMENTS: [&str; 6] = [
    "serve",
    "--listen=127.0.0.1:0",
    "--clients=clients.toml",
    "--tls-certificate=tls.pem",
    "--tls-key=tls.key",
    "--tls-client-ca=ca.pem",
];

/// Prepares the folder of a gateway that knows two clients: one by its key, `worker 7` by its certificate.
pub fn prepare(authority: &Authority) -> (Program, ClientsFile) {
    let program = Program::new();
    let folder = program.folder.path();
    authority.write_server_certificate(folder);
    std::fs::write(folder.join("ca.pem"), authority.pem()).unwrap();
    let clients = ClientsFile::new([("keyed", json!({"jobs": ["lease", "write", "read"]}))]);
    clients.append("[clients.worker]\ncertificates = [\"worker 7\"]\nrights = { jobs = [\"lease\", \"write\", \"read\"] }\n");
    std::fs::copy(clients.path(), folder.join("clients.toml")).unwrap();
    (program, clients)
}

/// Returns the status of a request, or an error if there is no connection.
pub async fn status_of(client: &reqwest::Client, url: &str, key: Option<&str>) -> reqwest::Result<u16> {
    let request = client.get(format!("{url}/v1/fences"));
    let request = match key {
        Some(key) => request.bearer_auth(key),
        None => request,
    };
    Ok(request.send().await?.status().as_u16())
}

/// Asserts that a request has failed for this cause.
#[track_caller]
fn assert_fails(status: reqwest::Result<u16>, cause: &str) {
    let error = format!("{:?}", status.unwrap_err());
    assert!(error.contains(cause), "{error}");
}

fn client_config(authority: &Authority, identity: Option<&(String, String)>) -> Arc<ClientConfig> {
    let parse = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(parse(&authority.pem())).unwrap();
    let config = ClientConfig::builder_with_provider(fencegate::internal::net::tls_provider::ring().into());
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match identity {
        Some((certificate, key)) => {
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            config
                .with_client_auth_cert(vec![parse(certificate)], key)
                .unwrap()
        }
        None => config.with_no_client_auth(),
    };
    config.into()
}

fn connect(config: Arc<ClientConfig>, url: &str) -> StreamOwned<ClientConnection, TcpStream> {
    let socket = TcpStream::connect(url.trim_start_matches("https://")).unwrap();
    socket.set_read_timeout(Some(CONDITION_TIMEOUT)).unwrap();
    let connection = ClientConnection::new(config, socket.peer_addr().unwrap().ip().into());
    StreamOwned::new(connection.unwrap(), socket)
}

/// Returns the alert with which the gateway rejects a client certificate. The client sends no request,
/// because unread bytes would reset the connection, and the alert could be lost.
fn alert_for(authority: &Authority, identity: Option<&(String, String)>, url: &str) -> AlertDescription {
    let mut stream = connect(client_config(authority, identity), url);
    let error = stream.read_exact(&mut [0]).unwrap_err();
    match error.downcast() {
        Ok(rustls::Error::AlertReceived(alert)) => alert,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn certificate_of_the_authority_identifies_a_client() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (program, clients) = prepare(&authority);
    let (_process, url) = program.serve_at(program.command(&TLS_ARGUMENTS)).await;
    assert!(url.starts_with("https://"), "{url}");
    let key = Some(clients.key("keyed"));
    let worker = authority.http_client(Some(&authority.issue_client("worker 7")));
    let unknown = authority.http_client(Some(&authority.issue_client("worker 8")));
    let without = authority.http_client(None);
    for (client, key, status) in [
        (&worker, None, 200),
        (&worker, key, 200),
        // A certificate does not make up for an invalid key.
        (&worker, Some("fgk_wrong"), 401),
        (&unknown, None, 401),
        (&unknown, key, 200),
        (&without, None, 401),
        (&without, key, 200),
    ] {
        assert_eq!(status_of(client, &url, key).await.unwrap(), status, "{key:?}");
    }
    // Browsers send certificates by themselves, for requests of every page.
    for (origin, status) in [(&*url, 200), ("https://evil.example", 403)] {
        let request = worker.get(format!("{url}/v1/fences")).header("origin", origin);
        assert_eq!(request.send().await.unwrap().status(), status, "{origin}");
    }
    for (invalid, alert) in [
        (other.issue_client("worker 7"), AlertDescription::DecryptError),
        (
            authority.issue("worker 7", ServerAuth),
            AlertDescription::UnsupportedCertificate,
        ),
    ] {
        assert_eq!(alert_for(&authority, Some(&invalid), &url), alert);
    }
    assert_fails(
        status_of(&other.http_client(None), &url, key).await,
        "InvalidCertificate",
    );
    let plain_url = url.replace("https:", "http:");
    assert_fails(status_of(&without, &plain_url, key).await, "Parse(Version)");
}

/// Only a full handshake checks whether the client's certificate has expired.
#[tokio::test]
async fn sessions_are_resumed_only_without_client_certificates() {
    let authority = Authority::new();
    let (program, _clients) = prepare(&authority);
    let (_client_ca, without_client_ca) = TLS_ARGUMENTS.split_last().unwrap();
    for (arguments, expected) in [
        (&TLS_ARGUMENTS[..], HandshakeKind::Full),
        (without_client_ca, HandshakeKind::Resumed),
    ] {
        let (_process, url) = program.serve_at(program.command(arguments)).await;
        let config = client_config(&authority, Some(&authority.issue_client("worker 7")));
        let request = || {
            let mut stream = connect(config.clone(), &url);
            stream
                .write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
                .unwrap();
            stream.read_exact(&mut [0]).unwrap();
            stream.conn.handshake_kind().unwrap()
        };
        assert_eq!([request(), request()], [HandshakeKind::Full, expected]);
    }
}

#[tokio::test]
async fn certificates_can_be_required() {
    let authority = Authority::new();
    let (program, _clients) = prepare(&authority);
    let mut command = program.command(&TLS_ARGUMENTS);
    command.arg("--tls-require-client-certificate");
    let (_process, url) = program.serve_at(command).await;
    let worker = authority.http_client(Some(&authority.issue_client("worker 7")));
    assert_eq!(status_of(&worker, &url, None).await.unwrap(), 200);
    assert_eq!(
        alert_for(&authority, None, &url),
        AlertDescription::CertificateRequired
    );
}

#[tokio::test]
async fn sighup_reloads_certificates_and_clients() {
    let (old, new) = (Authority::new(), Authority::new());
    let (program, clients) = prepare(&old);
    let folder = program.folder.path();
    let (process, url) = program.serve_at(program.command(&TLS_ARGUMENTS)).await;
    let key = Some(clients.key("keyed"));
    // Invalid files change nothing.
    std::fs::write(folder.join("tls.pem"), "nonsense").unwrap();
    process.signal(Signal::HUP);
    eventually(CONDITION_TIMEOUT, async || {
        process.log().contains("certificates not reloaded")
    })
    .await;
    assert_eq!(status_of(&old.http_client(None), &url, key).await.unwrap(), 200);

    let mut expired = CertificateParams::new(["localhost".into()]).unwrap();
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired_key = KeyPair::generate().unwrap();
    let expired = expired.self_signed(&expired_key).unwrap();
    std::fs::write(folder.join("tls.pem"), expired.pem()).unwrap();
    std::fs::write(folder.join("tls.key"), expired_key.serialize_pem()).unwrap();
    process.signal(Signal::HUP);
    eventually(CONDITION_TIMEOUT, async || {
        process.log().contains("certificate that is not valid now")
    })
    .await;

    new.write_server_certificate(folder);
    std::fs::write(folder.join("ca.pem"), new.pem()).unwrap();
    std::fs::write(folder.join("clients.toml"), "").unwrap();
    process.signal(Signal::HUP);
    eventually(CONDITION_TIMEOUT, async || {
        matches!(status_of(&new.http_client(None), &url, key).await, Ok(401))
    })
    .await;
    assert_fails(
        status_of(&old.http_client(None), &url, key).await,
        "InvalidCertificate",
    );
    let former = old.issue_client("worker 7");
    assert_eq!(
        alert_for(&new, Some(&former), &url),
        AlertDescription::DecryptError
    );
}

#[tokio::test]
async fn renewed_certificate_is_reloaded_without_a_signal() {
    let (old, new) = (Authority::new(), Authority::new());
    let (program, clients) = prepare(&old);
    let folder = program.folder.path();
    let (process, url) = program.serve_at(program.command(&TLS_ARGUMENTS)).await;
    let is_trusted = async |authority: &Authority| {
        let client = authority.http_client(None);
        matches!(
            status_of(&client, &url, Some(clients.key("keyed"))).await,
            Ok(200)
        )
    };
    // The old certificate stays until the new one has its key.
    let (certificate, key) = new.issue("gateway", ServerAuth);
    std::fs::write(folder.join("tls.pem"), certificate).unwrap();
    eventually(CONDITION_TIMEOUT, async || {
        process.log().contains("does not match the key")
    })
    .await;
    assert!(is_trusted(&old).await);
    std::fs::write(folder.join("tls.key"), key).unwrap();
    eventually(CONDITION_TIMEOUT, async || is_trusted(&new).await).await;
}

#[tokio::test]
async fn self_signed_certificate_works_with_the_advised_extension() {
    let program = Program::new();
    let advice = "-addext basicConstraints=CA:FALSE";
    for (extension, status) in [("", 69), (advice, 0)] {
        let serve = format!(
            "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=gateway -keyout tls.key -out tls.pem \
                 -addext subjectAltName=IP:127.0.0.1 {extension} &&
             exec fencegate serve --listen 127.0.0.1:0 --tls-certificate tls.pem --tls-key tls.key"
        );
        let (_process, url) = program.serve_at(program.shell(&serve)).await;
        let listed = program
            .run_line(&format!("lease list --gateway {url} --ca tls.pem"))
            .ends_with(status);
        assert_eq!(
            listed.err.contains(advice),
            extension.is_empty(),
            "{}",
            listed.err
        );
    }
}
