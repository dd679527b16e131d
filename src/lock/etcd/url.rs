//! The URL of an etcd cluster: `etcds://user:password@host:2379,host:2379/prefix?ca=FILE&cert=FILE&key=FILE`.

use crate::{
    error::Error,
    lock::service_url::{ServerUrl, host_and_port},
    lock::{DEFAULT_PREFIX, certificates::CertificateFiles},
};

const DEFAULT_PORT: u16 = 2379;
const URL_FORMAT: &str = "write etcd://host:2379,host:2379/prefix, where the prefix is optional";

/// A parsed etcd URL.
#[derive(Default)]
pub struct EtcdUrl {
    /// `host:port` of each member.
    pub members: Vec<String>,
    /// Prefix of all lock keys.
    pub prefix: String,
    /// User and password.
    pub login: Option<(String, String)>,
    /// Whether the URL begins with `etcds`.
    pub is_encrypted: bool,
    /// The certificate files. Without `ca`, the system's trusted roots are used.
    pub files: CertificateFiles,
}

impl EtcdUrl {
    /// Parses a URL. Opens no file.
    ///
    /// # Errors
    /// Returns [`Error::LockServiceUrl`] for an invalid URL. The message shows no part of the URL, which may
    /// contain a password.
    pub fn parse(url: &str) -> Result<Self, Error> {
        let url = ServerUrl::parse(url, &["etcd", "etcds"], URL_FORMAT).map_err(url_error)?;
        let is_encrypted = url.scheme == "etcds";
        let utf8 = |text| {
            String::from_utf8(text).map_err(|_| url_error("it has a percent-encoded part that is not UTF-8"))
        };
        let login = match url.user_and_password().map_err(url_error)? {
            Some(login) => Some((utf8(login.user)?, utf8(login.password)?)),
            None => None,
        };
        let prefix = match url.path.trim_end_matches('/') {
            "" => DEFAULT_PREFIX,
            prefix => prefix,
        };
        if prefix.contains("//") || prefix.chars().any(char::is_control) {
            return Err(url_error("its path has an empty part, or a control character"));
        }
        let files = CertificateFiles::parse(url.parameters()).map_err(url_error)?;
        if !is_encrypted && files != CertificateFiles::default() {
            return Err(url_error("ca, cert and key need etcds:// in place of etcd://"));
        }
        Ok(Self {
            members: url.servers.iter().map(|server| with_port(server)).collect(),
            prefix: prefix.to_owned(),
            login,
            is_encrypted,
            files,
        })
    }
}

fn with_port(server: &str) -> String {
    match host_and_port(server) {
        Some((host, None)) => format!("{host}:{DEFAULT_PORT}"),
        _ => server.to_owned(),
    }
}

pub(super) fn url_error(detail: impl Into<String>) -> Error {
    Error::LockServiceUrl {
        service: "etcd",
        detail: detail.into(),
    }
}
