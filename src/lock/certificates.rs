//! The files with certificates that a lock service's URL names: `?ca=FILE&cert=FILE&key=FILE`.
//!
//! They are read again for each new connection, so that a renewed certificate needs no restart.

use std::{fmt, path::PathBuf};

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
use webpki::{EndEntityCert, KeyUsage};

use crate::net::server_url::decode;

const PARAMETER_RULE: &str = "its only allowed parameters are ca, cert and key, each with the name of a file";

/// The files of one URL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The authority that signed the servers' certificates.
    pub ca: Option<PathBuf>,
    /// The client's certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// The contents of [`CertificateFiles`], in the PEM format.
#[derive(Clone)]
pub(super) struct Pem {
    #[cfg(any(feature = "etcd", feature = "redis", feature = "zookeeper-tls"))]
    pub(super) ca: Option<String>,
    pub(super) identity: Option<(String, String)>,
}

/// The files of one URL, and what they contained when they were last read.
pub(super) struct Certificates {
    files: CertificateFiles,
    last: Mutex<Pem>,
}

impl CertificateFiles {
    /// Names of the parameters.
    pub const PARAMETERS: [&str; 3] = ["ca", "cert", "key"];

    /// Parses the parameters of a URL. Opens no file.
    pub fn parse<'a>(parameters: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Self, &'static str> {
        let (mut ca, mut cert, mut key) = (None, None, None);
        for (name, file) in parameters {
            let target = match name {
                "ca" => &mut ca,
                "cert" => &mut cert,
                "key" => &mut key,
                _ => return Err(PARAMETER_RULE),
            };
            match std::str::from_utf8(&decode(file)) {
                Ok(file) if !file.is_empty() => *target = Some(PathBuf::from(file)),
                _ => return Err(PARAMETER_RULE),
            }
        }
        let identity = match (cert, key) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            _ => return Err("cert and key must be given together"),
        };
        Ok(Self { ca, identity })
    }
}

#[cfg(any(feature = "etcd", feature = "redis", feature = "zookeeper-tls"))]
impl Certificates {
    /// Reads the files for the first time. The error names the file that cannot be read.
    pub(super) fn open(files: &CertificateFiles) -> Result<Self, String> {
        let read = |file: &std::path::Path| {
            crate::text::read_file(file)
                .map_err(|error| format!("{} cannot be read ({error})", file.display()))
        };
        let ca = files.ca.as_deref().map(read).transpose()?;
        let identity = match &files.identity {
            Some((cert, key)) => Some((read(cert)?, read(key)?)),
            None => None,
        };
        Ok(Self {
            files: files.clone(),
            last: Mutex::new(Pem { ca, identity }),
        })
    }

    /// Reads the files again. A file that is gone keeps its last content, as does a pipe, which can be read
    /// only once.
    pub(super) fn read(&self) -> Pem {
        let read_again = |file: &std::path::Path, content: &mut String| {
            if file.is_file()
                && let Ok(new) = crate::text::read_file(file)
            {
                *content = new;
            }
        };
        let mut last = self.last.lock();
        if let (Some(file), Some(ca)) = (&self.files.ca, &mut last.ca) {
            read_again(file, ca);
        }
        if let (Some((cert_file, key_file)), Some((cert, key))) = (&self.files.identity, &mut last.identity) {
            read_again(cert_file, cert);
            read_again(key_file, key);
        }
        last.clone()
    }
}

impl Certificates {
    /// Returns what is wrong with the client's own certificate, as far as that can be seen without a server.
    fn identity_problem(&self) -> Option<String> {
        let (file, _) = self.files.identity.as_ref()?;
        let (pem, _) = self.last.lock().identity.clone()?;
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        // Without authorities, a good certificate fails only for its unknown issuer.
        let verified = EndEntityCert::try_from(&der).and_then(|certificate| {
            let usage = KeyUsage::client_auth();
            certificate
                .verify_for_usage(&[], &[], &[], UnixTime::now(), usage, None, None)
                .map(drop)
        });
        let problem = match verified.err()? {
            webpki::Error::CertExpired { .. } => "has expired: renew it",
            webpki::Error::CertNotValidYet { .. } => "is not valid yet: check this machine's clock",
            webpki::Error::UnsupportedCertVersion => {
                "must be of X.509 version 3, not 1: issue it with an extension, such as \
                 extendedKeyUsage=clientAuth"
            }
            _ => return None,
        };
        Some(format!("The client certificate {} {problem}", file.display()))
    }
}

/// Adds a problem of the client's certificate to an error. A server that rejects the certificate rarely says
/// why.
pub(super) fn with_certificate_problem(
    error: impl fmt::Display,
    certificates: Option<&Certificates>,
) -> String {
    match certificates.and_then(Certificates::identity_problem) {
        Some(problem) => format!("{error}. {problem}"),
        None => error.to_string(),
    }
}
