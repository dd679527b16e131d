//! TLS: the gateway's certificate, and the authorities of its clients' certificates.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use axum_server::tls_rustls::RustlsConfig;
use parking_lot::Mutex;
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{NoServerSessionStorage, WebPkiClientVerifier},
};
use x509_parser::prelude::parse_x509_certificate;

use super::{ReferencedFileError, file_reload::Reloadable, referenced_file};

/// The files, all in PEM.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TlsFiles {
    /// The gateway's certificate, followed by the intermediate certificates.
    pub certificate: PathBuf,
    /// The private key of the certificate: PKCS #8, PKCS #1 or SEC 1.
    pub key: PathBuf,
    /// The certificates of the authorities that issue client certificates. Without it, the gateway requests
    /// none.
    pub client_ca: Option<PathBuf>,
    /// Refuses clients without a certificate in the handshake. Defaults to false: they may use an API key or
    /// a JWT. It has no effect without `client_ca`.
    pub require_client_certificate: bool,
}

impl TlsFiles {
    /// A certificate and its key, without client certificates.
    pub fn new(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self {
            certificate: certificate.into(),
            key: key.into(),
            client_ca: None,
            require_client_certificate: false,
        }
    }

    fn read(&self) -> Result<PemTexts, ReferencedFileError> {
        let client_ca = self.client_ca.as_deref().map(referenced_file::read_text);
        Ok(PemTexts {
            certificate: referenced_file::read_text(&self.certificate)?,
            key: referenced_file::read_text(&self.key)?,
            client_ca: client_ca.transpose()?,
        })
    }
}

/// The contents of [`TlsFiles`].
#[derive(PartialEq)]
struct PemTexts {
    certificate: String,
    key: String,
    client_ca: Option<String>,
}

/// A loaded TLS configuration. Clones share it.
#[derive(Clone)]
pub struct Tls {
    files: Arc<TlsFiles>,
    config: RustlsConfig,
    /// What `config` was made of. Locked during a reload, so that older files never replace newer ones.
    loaded: Arc<Mutex<PemTexts>>,
}

impl Tls {
    /// Loads the files. An error names the file.
    pub fn load(files: TlsFiles) -> Result<Self, ReferencedFileError> {
        let texts = files.read()?;
        let config = RustlsConfig::from_config(Arc::new(load(&files, &texts)?));
        Ok(Self {
            files: Arc::new(files),
            config,
            loaded: Arc::new(Mutex::new(texts)),
        })
    }

    /// Loads the files again, for all later connections. A running gateway does that when they change. After
    /// an error, the previous configuration stays in use.
    pub fn reload(&self) -> Result<(), ReferencedFileError> {
        let mut loaded = self.loaded.lock();
        self.replace(&mut loaded, self.files.read()?)
    }

    fn replace(&self, loaded: &mut PemTexts, texts: PemTexts) -> Result<(), ReferencedFileError> {
        let config = load(&self.files, &texts)?;
        self.config.reload_from_config(Arc::new(config));
        *loaded = texts;
        Ok(())
    }

    pub(super) fn config(&self) -> RustlsConfig {
        self.config.clone()
    }
}

impl Reloadable for Tls {
    const NAME: &str = "certificates";

    type Error = ReferencedFileError;

    fn paths(&self) -> Vec<&PathBuf> {
        let files = &self.files;
        [&files.certificate, &files.key]
            .into_iter()
            .chain(&files.client_ca)
            .collect()
    }

    fn reload_if_changed(&self) -> Result<bool, ReferencedFileError> {
        let mut loaded = self.loaded.lock();
        let texts = self.files.read()?;
        if texts == *loaded {
            return Ok(false);
        }
        self.replace(&mut loaded, texts).map(|()| true)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.files).finish()
    }
}

fn load(files: &TlsFiles, texts: &PemTexts) -> Result<ServerConfig, ReferencedFileError> {
    let provider = Arc::new(fencegate::internal::net::tls_provider::ring());
    let chain = parse_certificates(&files.certificate, &texts.certificate)?;
    let key = PrivateKeyDer::from_pem_slice(texts.key.as_bytes())
        .map_err(|_| ReferencedFileError::new(&files.key, "it contains no unencrypted private key in PEM"))?;
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| ReferencedFileError::new(&files.certificate, error))?;
    let builder = match files.client_ca.as_ref().zip(texts.client_ca.as_ref()) {
        None => builder.with_no_client_auth(),
        Some((path, text)) => {
            let mut roots = RootCertStore::empty();
            for certificate in parse_certificates(path, text)? {
                roots
                    .add(certificate)
                    .map_err(|error| ReferencedFileError::new(path, error))?;
            }
            let mut verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            if !files.require_client_certificate {
                verifier = verifier.allow_unauthenticated();
            }
            builder.with_client_cert_verifier(
                verifier
                    .build()
                    .map_err(|error| ReferencedFileError::new(path, error))?,
            )
        }
    };
    let mut config = builder.with_single_cert(chain.clone(), key).map_err(|error| {
        let detail = format!("it does not match the key {}: {error}", files.key.display());
        ReferencedFileError::new(&files.certificate, detail)
    })?;
    if files.client_ca.is_some() {
        // A resumed session keeps its client's certificate without a check, even after that has expired.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    warn_if_not_valid_now(&files.certificate, &chain);
    Ok(config)
}

fn warn_if_not_valid_now(path: &Path, chain: &[CertificateDer<'_>]) {
    for certificate in chain {
        if let Ok((_, certificate)) = parse_x509_certificate(certificate)
            && !certificate.validity().is_valid()
        {
            let (file, validity) = (path.display(), certificate.validity());
            let (from, until) = (validity.not_before, validity.not_after);
            tracing::warn!(%file, %from, %until, "clients refuse a certificate that is not valid now");
        }
    }
}

fn parse_certificates(path: &Path, text: &str) -> Result<Vec<CertificateDer<'static>>, ReferencedFileError> {
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(ReferencedFileError::new(
            path,
            "it contains no valid certificate in PEM",
        )),
    }
}
