//! Explains errors about `sslrootcert`, `sslcert` and `sslkey`.
//!
//! sqlx 0.9.1 reads these files only after a server has accepted TLS. Its errors name neither the parameter
//! nor the file, and a missing file looks like an outage. A fault is not reported any earlier here, because
//! a server without TLS needs none of the files.

use std::{
    fs::FileType,
    io::{self, ErrorKind},
    path::Path,
};

use super::defaults::describe;
use crate::text;

/// The labels in PEM of the keys that the TLS library reads.
const KEY_LABELS: &[&str] = &["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"];

/// Parts of a value that is PEM, or PEM in Base64. Such a value may be a key, so no error shows it.
const PEM_MARKS: &[&str] = &["-----", "LS0tLS1"];

/// Parts of the TLS library's messages if it rejects a certificate or a key of ours. The application chooses
/// that library, so its error types are not known here.
const REJECTION_MARKS: &[&str] = &["KeyMismatch", "private key", "invalid peer certificate", "base64"];

/// The value of a parameter that names a certificate or a key, or contains one.
pub(super) struct CertificateFile {
    /// The parameter and the name of its file, as errors show them.
    name: String,
    /// `None` for a pipe, which can be read only once.
    contents: Option<io::Result<Vec<u8>>>,
}

impl CertificateFile {
    /// Reads the file of a parameter, if that is set. Fails only for a file past [`text::MAX_FILE_MIB`],
    /// because sqlx would read it without a limit.
    pub(super) fn read(parameter: &str, value: Option<&str>) -> Result<Option<Self>, String> {
        let Some(value) = value else { return Ok(None) };
        let mut name = describe(parameter);
        if !PEM_MARKS.iter().any(|mark| value.contains(mark)) {
            name = format!("the file {value} in {name}");
        }
        let contents = if is_pem(value) {
            Some(Ok(value.into()))
        } else if std::fs::metadata(value).is_ok_and(|metadata| is_pipe(metadata.file_type())) {
            None
        } else {
            Some(text::read_bytes(Path::new(value)))
        };
        match contents {
            Some(Err(error)) if error.kind() == ErrorKind::FileTooLarge => Err(format!("{name}: {error}")),
            contents => Ok(Some(Self { name, contents })),
        }
    }

    /// Returns the contents, which are empty if they are unknown.
    pub(super) fn contents(&self) -> Vec<u8> {
        self.contents.iter().flatten().next().cloned().unwrap_or_default()
    }

    /// Returns the fault if the file cannot be read, or has no section of PEM with one of these labels.
    fn fault(&self, labels: &[&str], subject: &str, malformed: Symptom) -> Option<Fault> {
        let name = &self.name;
        let text = match self.contents.as_ref()? {
            Ok(contents) => String::from_utf8_lossy(contents),
            Err(error) => {
                return Some(Fault::new(
                    Symptom::Io(error.kind()),
                    format!("{name} cannot be read: {error}"),
                ));
            }
        };
        let has_section = labels
            .iter()
            .any(|label| text.contains(&format!("-----BEGIN {label}-----")));
        let message = format!("{name} must contain {subject} in the PEM format: convert it with openssl");
        (!has_section).then(|| Fault::new(malformed, message))
    }
}

/// How a connection fails because of a fault.
#[derive(Clone, Copy, PartialEq)]
enum Symptom {
    Io(ErrorKind),
    /// sqlx cannot configure the TLS library.
    Setup,
}

struct Fault {
    symptom: Symptom,
    message: String,
}

impl Fault {
    fn new(symptom: Symptom, message: String) -> Self {
        Self { symptom, message }
    }
}

/// The certificates and the key that a connection with TLS needs, and what is wrong with them.
#[derive(Default)]
pub(crate) struct CertificateFiles {
    names: Vec<String>,
    faults: Vec<Fault>,
}

impl CertificateFiles {
    pub(super) fn check(
        root: Option<CertificateFile>,
        certificate: Option<CertificateFile>,
        key: Option<CertificateFile>,
    ) -> Self {
        let mut faults = Vec::new();
        match (&certificate, &key) {
            (Some(certificate), Some(key)) => {
                faults.extend(certificate.fault(&["CERTIFICATE"], "a certificate", Symptom::Setup));
                faults.extend(key.fault(KEY_LABELS, "a key without a password", Symptom::Setup));
            }
            (Some(CertificateFile { name, .. }), None) => faults.push(Fault::new(
                Symptom::Setup,
                format!(
                    "{name} needs its key: add sslkey=FILE. If it is the server's authority, as in Prisma, \
                     write sslrootcert instead of sslcert"
                ),
            )),
            (None, Some(CertificateFile { name, .. })) => {
                faults.push(Fault::new(
                    Symptom::Setup,
                    format!("{name} needs its certificate: add sslcert=FILE"),
                ));
            }
            (None, None) => faults.extend(empty_variable()),
        }
        // sqlx skips a root that is not PEM, and then does not trust the server.
        let untrusted = Symptom::Io(ErrorKind::InvalidData);
        faults.extend(
            root.iter()
                .flat_map(|root| root.fault(&["CERTIFICATE"], "a certificate", untrusted)),
        );
        let names = [certificate, key, root]
            .into_iter()
            .flatten()
            .map(|file| file.name)
            .collect();
        Self { names, faults }
    }

    /// Returns the message for a failed connection, if one of the files has caused the failure.
    pub(crate) fn explain(&self, error: &sqlx::Error) -> Option<String> {
        let symptom = match error {
            sqlx::Error::Io(error) => Symptom::Io(error.kind()),
            sqlx::Error::Configuration(_) | sqlx::Error::Tls(_) => Symptom::Setup,
            _ => return None,
        };
        if let Some(fault) = self.faults.iter().find(|fault| fault.symptom == symptom) {
            return Some(fault.message.clone());
        }
        let cause = std::error::Error::source(error)?.to_string();
        let is_rejected =
            symptom == Symptom::Setup && REJECTION_MARKS.iter().any(|mark| cause.contains(mark));
        (is_rejected && !self.names.is_empty())
            .then(|| format!("check {}: {cause}", self.names.join(", and ")))
    }
}

/// sqlx reads these variables itself, takes an empty one for the name of a file, and cannot unset that name.
/// The CLI removes them from its environment, which a library must not do.
fn empty_variable() -> Option<Fault> {
    let is_empty = |name: &&str| std::env::var_os(name).is_some_and(|value| value.is_empty());
    let empty: Vec<_> = ["PGSSLCERT", "PGSSLKEY"].into_iter().filter(is_empty).collect();
    let symptom = match empty.len() {
        0 => return None,
        1 => Symptom::Setup,
        _ => Symptom::Io(ErrorKind::NotFound),
    };
    let message = format!(
        "{} must not be empty: remove that from the environment",
        empty.join(" and ")
    );
    Some(Fault::new(symptom, message))
}

/// Returns whether a value is a certificate or a key itself, and not the name of a file.
pub(super) fn is_pem(value: &str) -> bool {
    value.trim_start().starts_with("-----BEGIN")
}

#[cfg(unix)]
fn is_pipe(kind: FileType) -> bool {
    std::os::unix::fs::FileTypeExt::is_fifo(&kind)
}

/// The standard library cannot tell a pipe from other special files here.
#[cfg(windows)]
fn is_pipe(kind: FileType) -> bool {
    !kind.is_file()
}
