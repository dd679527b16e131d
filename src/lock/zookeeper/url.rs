//! The URL of a ZooKeeper ensemble, and the paths of its znodes.

use std::fmt;

use rustls::pki_types::ServerName;

use crate::{
    error::Error,
    lock::{
        DEFAULT_PREFIX,
        certificates::CertificateFiles,
        service_url::{ServerUrl, host_and_port},
    },
    types::name::FenceName,
};

const URL_FORMAT: &str = "write zookeeper://host:2181,host:2181/prefix, where the prefix is optional";

/// The minimum length of the server list that the client library gets. The library tries the servers in turn,
/// and doubles its pause after each round. With a single server, the pause soon reaches many seconds, and a
/// session that could have been resumed expires. Repeating the servers in the list keeps the pauses short.
const MIN_SERVER_LIST_LENGTH: usize = 16;

/// A parsed ZooKeeper URL.
pub struct ZookeeperUrl {
    /// `host` or `host:port`, as the URL names them.
    pub servers: Vec<String>,
    /// The absolute path of the znode that contains all queues.
    pub(super) prefix: String,
    /// `user:password` for the authentication scheme `digest`.
    pub login: Option<Vec<u8>>,
    /// The certificates of `zookeepers://`.
    pub certificates: Option<CertificateFiles>,
}

impl ZookeeperUrl {
    /// Parses `zookeeper://user:password@a:2181,b:2181/prefix`, or
    /// `zookeepers://...?ca=FILE&cert=FILE&key=FILE`.
    pub fn parse(url: &str) -> Result<Self, Error> {
        let url = ServerUrl::parse(url, &["zookeeper", "zookeepers"], URL_FORMAT)
            .map_err(|error| url_error(&error))?;
        let is_encrypted = url.scheme == "zookeepers";
        let login = url.user_and_password().map_err(url_error)?;
        let login = login.map(|login| [&login.user, b":".as_slice(), &login.password].concat());
        let certificates = is_encrypted.then(|| CertificateFiles::parse(url.parameters()));
        let certificates = certificates.transpose().map_err(url_error)?;
        // Without TLS, a question mark belongs to the path.
        let prefix = match url.query.filter(|_| !is_encrypted) {
            Some(_)
                if url
                    .parameters()
                    .any(|(name, _)| CertificateFiles::PARAMETERS.contains(&name)) =>
            {
                return Err(url_error(
                    "ca, cert and key need zookeepers:// in place of zookeeper://",
                ));
            }
            Some(query) => format!("{}?{query}", url.path),
            None => url.path.to_owned(),
        };
        let servers = url.servers;
        let is_in_certificates = |server: &&str| {
            let host = host_and_port(server).map(|(host, _)| host.trim_matches(['[', ']']));
            host.is_some_and(|host| ServerName::try_from(host).is_ok())
        };
        // The client library would panic on a host that is not a valid TLS server name.
        if is_encrypted && !servers.iter().all(is_in_certificates) {
            return Err(url_error(
                "one of its hosts is not a valid name for a TLS certificate",
            ));
        }
        let prefix = match prefix.as_str() {
            "" => DEFAULT_PREFIX,
            prefix => prefix.strip_suffix('/').unwrap_or(prefix),
        };
        if prefix
            .split('/')
            .any(|name| escape(name) != name || matches!(name, "" | "." | ".."))
        {
            return Err(url_error(
                "its path has a segment that cannot be the name of a znode",
            ));
        }
        if prefix.split('/').next() == Some("zookeeper") {
            return Err(url_error(
                "ZooKeeper reserves the znode /zookeeper for itself: choose another path",
            ));
        }
        Ok(Self {
            servers: servers.into_iter().map(str::to_owned).collect(),
            prefix: format!("/{prefix}"),
            login,
            certificates,
        })
    }

    /// Returns the server list for the client library.
    pub fn connect_string(&self) -> String {
        let length = MIN_SERVER_LIST_LENGTH.next_multiple_of(self.servers.len());
        let servers: Vec<_> = self
            .servers
            .iter()
            .map(String::as_str)
            .cycle()
            .take(length)
            .collect();
        servers.join(",")
    }

    /// Returns the path of a fence's queue, which is a znode with a child for each client.
    pub fn queue_path(&self, fence: &FenceName) -> String {
        format!("{}/{}", self.prefix, escape(fence.as_str()))
    }
}

/// Names the service in errors, without the login.
impl fmt::Display for ZookeeperUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "zookeeper at {}", self.servers.join(","))
    }
}

impl fmt::Debug for ZookeeperUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

pub(super) fn url_error(detail: &str) -> Error {
    Error::LockServiceUrl {
        service: "zookeeper",
        detail: detail.to_owned(),
    }
}

/// Percent-encodes the characters that ZooKeeper rejects in a name. The percent sign is encoded too, so that
/// different names never collide. All other characters are kept, so that other lock libraries find ordinary
/// names unchanged.
fn escape(name: &str) -> String {
    let mut escaped = String::with_capacity(name.len());
    for character in name.chars() {
        if is_refused(character) || character == '%' {
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                escaped.push_str(&format!("%{byte:02X}"));
            }
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Returns whether ZooKeeper rejects a character in names. It checks UTF-16 units and rejects surrogates,
/// which rules out all characters above U+FFFF.
fn is_refused(character: char) -> bool {
    matches!(u32::from(character), 0..=0x1f | 0x7f..=0x9f | 0xd800..=0xf8ff | 0xfff0..=0xffff | 0x1_0000..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_names_are_not_escaped() {
        for name in [
            "invoices:2026-11",
            "a b",
            "ünï cödé",
            "..a",
            "_c_",
            "日本語",
            "zookeeper",
            "+~'\"\\*",
        ] {
            assert_eq!(escape(name), name);
        }
        assert_eq!(escape("100%"), "100%25");
        assert_eq!(escape("%25"), "%2525");
        assert_eq!(escape("🦀"), "%F0%9F%A6%80");
        assert_eq!(escape("\u{fffd}"), "%EF%BF%BD");
    }

    proptest::proptest! {
        #[test]
        fn escaping_is_reversible(name in "\\PC*") {
            let escaped = escape(&name);
            proptest::prop_assert!(!escaped.chars().any(is_refused));
            let decoded = percent_encoding::percent_decode_str(&escaped).decode_utf8().unwrap();
            proptest::prop_assert_eq!(decoded, name);
        }
    }
}
