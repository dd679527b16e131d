//! TLS to ZooKeeper servers.

use std::{fmt, io, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use zookeeper_client::{
    Client, Connector, Error as ZkError, SessionState, StateWatcher, TlsCa, TlsCerts, TlsDynamicCerts,
    TlsIdentity, TlsOptions,
};

use crate::lock::certificates::{CertificateFiles, Certificates, with_certificate_problem};

/// How often the certificates are read while a session reconnects.
const READ_INTERVAL: Duration = Duration::from_millis(250);

/// The certificates of a URL.
#[derive(Clone)]
pub(super) struct ZookeeperTls {
    certificates: Arc<Certificates>,
    /// The client library takes them from here for each connection.
    current: TlsDynamicCerts,
}

impl ZookeeperTls {
    /// Reads the files.
    pub(super) fn load(files: &CertificateFiles) -> Result<Self, String> {
        // Two libraries are compiled in, and the client library uses the default one.
        crate::net::tls_provider::install_ring();
        let Some(ca) = &files.ca else {
            return Err("add ?ca=FILE with the authority that signed the servers' certificates".into());
        };
        let certificates = Certificates::open(files)?;
        if TlsCa::from_pem(&certificates.read().ca.unwrap_or_default()).is_err() {
            return Err(format!("{} contains no certificate", ca.display()));
        }
        let unusable = |error: &dyn fmt::Display| {
            with_certificate_problem(
                format!("its certificates cannot be used: {error}"),
                Some(&certificates),
            )
        };
        // This one also finds a key that belongs to another certificate.
        status_connector(&certificates).map_err(|error| unusable(&error))?;
        Ok(Self {
            current: TlsDynamicCerts::new(session_certs(&certificates).map_err(|error| unusable(&error))?),
            certificates: Arc::new(certificates),
        })
    }

    pub(super) fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    /// Begins a session. Also returns a task without end, which reads the certificates when the session
    /// reconnects.
    pub(super) async fn connect_client(
        &self,
        connector: Connector,
        servers: &str,
    ) -> Result<(Client, BoxFuture<'static, ()>), ZkError> {
        self.read_again();
        let options = TlsOptions::new().with_certs(self.current.clone());
        let client = connector.with_tls(options).secure_connect(servers).await?;
        let renewal = self.clone().read_while_disconnected(client.state_watcher());
        Ok((client, renewal.boxed()))
    }

    async fn read_while_disconnected(self, mut states: StateWatcher) {
        loop {
            if states.state() == SessionState::Disconnected {
                self.read_again();
                tokio::time::sleep(READ_INTERVAL).await;
            } else {
                states.changed().await;
            }
        }
    }

    /// Keeps the last certificates while a file is half written.
    fn read_again(&self) {
        if let Ok(certs) = session_certs(&self.certificates) {
            self.current.update(certs);
        }
    }

    /// Encrypts a request for a server's status. `host` is a name or an IP address.
    pub(super) async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        status_connector(&self.certificates)?.connect(name, stream).await
    }
}

fn session_certs(certificates: &Certificates) -> Result<TlsCerts, ZkError> {
    let pem = certificates.read();
    let certs = TlsCerts::builder().with_ca(TlsCa::from_pem(&pem.ca.unwrap_or_default())?);
    match pem.identity {
        Some((cert, key)) => certs.with_identity(TlsIdentity::from_pem(&cert, &key)?).build(),
        None => certs.build(),
    }
}

fn status_connector(certificates: &Certificates) -> io::Result<TlsConnector> {
    let pem = certificates.read();
    let (mut roots, ca) = (RootCertStore::empty(), pem.ca.unwrap_or_default());
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(ca.as_bytes()).flatten());
    let provider = CryptoProvider::get_default().expect("`ZookeeperTls::load` has installed one");
    let config = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots);
    let config = match pem.identity {
        None => config.with_no_client_auth(),
        Some((cert, key)) => {
            let chain = CertificateDer::pem_slice_iter(cert.as_bytes()).flatten();
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(io::Error::other)?;
            let config = config.with_client_auth_cert(chain.collect(), key);
            config.map_err(io::Error::other)?
        }
    };
    Ok(TlsConnector::from(Arc::new(config)))
}

impl fmt::Debug for ZookeeperTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ZookeeperTls")
    }
}
