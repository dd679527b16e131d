//! URLs of Redis servers.
//!
//! The path is the number of the database, as for every Redis client, so the prefix of the keys is a
//! parameter: `redis://user:password@host:6379/0?prefix=fencegate/locks`.

use std::collections::HashSet;

use redis::{ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo};
use url::form_urlencoded;

use crate::{
    error::Error,
    lock::{
        DEFAULT_PREFIX,
        certificates::CertificateFiles,
        service_url::{COMMA_IN_PATH, ServerUrl},
    },
    net::server_url::UrlSource,
};

const SCHEME_HINT: &str = "write redis://, redis+sentinel:// or redlock://; for TLS, rediss://, \
                       rediss+sentinel:// or redlocks://";
const HOST_HINT: &str =
    "a host is missing or malformed: write host:6379, and percent-encode user and password";

/// The servers of a URL, and the prefix of the keys on them.
pub struct RedisUrl {
    /// One for `redis://`, several for `redlock://`.
    pub servers: Vec<RedisServer>,
    /// Prefix of the keys of all locks.
    pub prefix: String,
    /// The certificate files, or `None` without TLS. Without `ca`, the system's trusted roots are used.
    pub certificates: Option<CertificateFiles>,
}

/// A server that grants locks, or a cluster.
#[derive(Clone)]
pub struct RedisServer {
    /// Its addresses, or those of its sentinels, without credentials.
    pub address: String,
    /// How it is found.
    pub target: RedisTarget,
}

/// How a Redis server is found.
#[derive(Clone)]
pub enum RedisTarget {
    /// One server, or some servers of a cluster.
    Hosts(Vec<ConnectionInfo>),
    /// The master that sentinels name.
    Sentinels {
        /// The sentinels.
        sentinels: Vec<ConnectionInfo>,
        /// The name under which the sentinels know the master.
        name: String,
        /// Login, database and TCP settings of the master.
        master: Box<ConnectionInfo>,
    },
}

impl RedisServer {
    fn of_hosts(hosts: Vec<ConnectionInfo>) -> Self {
        Self {
            address: addresses(&hosts),
            target: RedisTarget::Hosts(hosts),
        }
    }

    /// Takes user and password from the URL as its file has it now, if that still names this server.
    pub(super) fn reload_login(&mut self, source: &UrlSource) {
        let url = source.reread();
        let Ok(url) = RedisUrl::parse("redis", &url).or_else(|_| RedisUrl::parse("redlock", &url)) else {
            return;
        };
        let is_same = |server: &Self| server.address == self.address && server.database() == self.database();
        if let Some(server) = url.servers.into_iter().find(is_same) {
            *self = server;
        }
    }

    fn database(&self) -> i64 {
        match &self.target {
            RedisTarget::Hosts(hosts) => hosts[0].redis_settings().db(),
            RedisTarget::Sentinels { master, .. } => master.redis_settings().db(),
        }
    }

    /// Returns each host that the URL names by itself. Sentinels stay together.
    pub(super) fn each_host(&self) -> Vec<Self> {
        match &self.target {
            RedisTarget::Hosts(hosts) => hosts
                .iter()
                .map(|host| Self::of_hosts(vec![host.clone()]))
                .collect(),
            RedisTarget::Sentinels { .. } => vec![self.clone()],
        }
    }
}

impl RedisUrl {
    /// Parses a URL of the lock service `redis` or `redlock`. Opens no file.
    ///
    /// # Errors
    /// Returns [`Error::LockServiceUrl`] for an invalid URL. The message never shows the password.
    pub fn parse(service: &'static str, url: &str) -> Result<Self, Error> {
        let schemes: &[&str] = match service {
            "redlock" => &["redlock", "redlocks"],
            _ => &["redis", "rediss", "redis+sentinel", "rediss+sentinel"],
        };
        let url = ServerUrl::parse(url, schemes, SCHEME_HINT);
        url.and_then(|url| parse(&url))
            .map_err(|detail| Error::LockServiceUrl { service, detail })
    }
}

fn parse(url: &ServerUrl) -> Result<RedisUrl, String> {
    let (kind, is_tls) = match url.scheme {
        "rediss" => ("redis", true),
        "rediss+sentinel" => ("redis+sentinel", true),
        "redlocks" => ("redlock", true),
        kind => (kind, false),
    };
    if is_tls {
        crate::net::tls_provider::require()?;
    }
    let query = url.query.unwrap_or_default();
    let (login, hosts) = (url.login.unwrap_or_default(), &url.servers);

    let has_server_in_prefix = |(name, value): (&str, &str)| name == "prefix" && value.contains(',');
    if url.parameters().any(has_server_in_prefix) {
        return Err(COMMA_IN_PATH.into());
    }
    let (mut prefix, mut sentinel_login) = (DEFAULT_PREFIX.to_owned(), RedisConnectionInfo::default());
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*name, kind) {
            ("prefix", _) => prefix = value.trim_matches('/').to_owned(),
            ("sentinel_user", "redis+sentinel") => sentinel_login = sentinel_login.set_username(value),
            ("sentinel_password", "redis+sentinel") => sentinel_login = sentinel_login.set_password(value),
            (name, _) if CertificateFiles::PARAMETERS.contains(&name) => {}
            // The password probably contains an unescaped question mark.
            _ if query.contains('@') => return Err(HOST_HINT.into()),
            _ => return Err(format!("unknown parameter {name:?}")),
        }
    }
    if prefix.is_empty() || prefix.contains("//") || prefix.chars().any(char::is_control) {
        return Err("the prefix must not have control characters or an empty part".into());
    }
    let names_file = |(name, _): &(&str, &str)| CertificateFiles::PARAMETERS.contains(name);
    let files = CertificateFiles::parse(url.parameters().filter(names_file))?;
    if !is_tls && files != CertificateFiles::default() {
        return Err("ca, cert and key need TLS: write rediss://, rediss+sentinel:// or redlocks://".into());
    }

    let mut path = url.path.split('/').filter(|part| !part.is_empty());
    let master = if kind == "redis+sentinel" {
        path.next()
    } else {
        None
    };
    let database = path.next().unwrap_or("0");
    if path.next().is_some() || !database.bytes().all(|b| b.is_ascii_digit()) {
        return Err(
            "the path must be the number of the database; write the prefix of the keys as ?prefix=...".into(),
        );
    }
    let server = |login: &str, host: &str| server(is_tls, login, host, database);
    let servers = match (kind, master) {
        ("redis+sentinel", None) => return Err("write redis+sentinel://host,host/master-name".into()),
        ("redis+sentinel", Some(master)) => {
            let sentinel = |host: &&str| {
                let has_port = host.rsplit(']').next().is_some_and(|end| end.contains(':'));
                let port = if has_port { "" } else { ":26379" };
                Ok(server("", &format!("{host}{port}"))?.set_redis_settings(sentinel_login.clone()))
            };
            let sentinels = hosts.iter().map(sentinel).collect::<Result<Vec<_>, String>>()?;
            vec![RedisServer {
                address: format!("{master} of {}", addresses(&sentinels)),
                target: RedisTarget::Sentinels {
                    sentinels,
                    name: master.to_owned(),
                    // User and password in the URL are those of the master. The sentinels know its host.
                    master: Box::new(server(login, "localhost")?),
                },
            }]
        }
        _ => {
            let hosts = hosts.iter().map(|host| server(login, host));
            let server = RedisServer::of_hosts(hosts.collect::<Result<_, _>>()?);
            match kind {
                "redlock" => server.each_host(),
                _ => vec![server],
            }
        }
    };
    let addresses: HashSet<_> = servers.iter().map(|server| &server.address).collect();
    if kind == "redlock"
        && (addresses.len() < 3 || addresses.len() % 2 == 0 || addresses.len() < servers.len())
    {
        return Err("redlock needs an odd number of different servers: three or more".into());
    }
    Ok(RedisUrl {
        servers,
        prefix,
        certificates: is_tls.then_some(files),
    })
}

fn server(is_tls: bool, login: &str, host: &str, database: &str) -> Result<ConnectionInfo, String> {
    let scheme = if is_tls { "rediss" } else { "redis" };
    // With RESP3, pub/sub messages can share a connection with ordinary requests.
    let url = format!("{scheme}://{login}@{host}/{database}?protocol=resp3");
    let server = url
        .into_connection_info()
        .ok()
        .filter(|_| !host.is_empty())
        .ok_or(HOST_HINT)?;
    // Without `TCP_NODELAY`, a request may wait until the previous one is acknowledged.
    let tcp = server.tcp_settings().clone().set_nodelay(true);
    Ok(server.set_tcp_settings(tcp))
}

fn addresses(servers: &[ConnectionInfo]) -> String {
    let addresses: Vec<_> = servers.iter().map(|server| server.addr().to_string()).collect();
    addresses.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> RedisUrl {
        let service = if url.starts_with("redlock") {
            "redlock"
        } else {
            "redis"
        };
        RedisUrl::parse(service, url).unwrap_or_else(|error| panic!("{url}: {error}"))
    }

    fn addresses(url: &RedisUrl) -> Vec<&str> {
        url.servers.iter().map(|server| server.address.as_str()).collect()
    }

    /// The client library's own view of the first server.
    fn client(url: &RedisUrl) -> ConnectionInfo {
        match &url.servers[0].target {
            RedisTarget::Hosts(hosts) => hosts[0].clone(),
            RedisTarget::Sentinels { .. } => panic!("not a fixed address"),
        }
    }

    #[test]
    fn one_server() {
        let url = parse("redis://localhost");
        assert_eq!(
            (addresses(&url), url.prefix.as_str()),
            (vec!["localhost:6379"], "fencegate/locks")
        );
        assert_eq!(client(&url).redis_settings().db(), 0);

        let url = parse("rediss://me:p%40ss%2F@[::1]:7000/3?prefix=/a/b/");
        let client = client(&url);
        let settings = client.redis_settings();
        assert_eq!((addresses(&url), url.prefix.as_str()), (vec!["::1:7000"], "a/b"));
        assert_eq!(
            (settings.username(), settings.password(), settings.db()),
            (Some("me"), Some("p@ss/"), 3)
        );
        assert!(matches!(
            client.addr(),
            redis::ConnectionAddr::TcpTls { insecure: false, .. }
        ));
    }

    #[test]
    fn sentinels() {
        let url = parse("redis+sentinel://:secret@a,b:26380,[::1]/main/2?sentinel_password=other&prefix=p");
        assert_eq!(
            (addresses(&url), url.prefix.as_str()),
            (vec!["main of a:26379,b:26380,::1:26379"], "p")
        );
    }

    #[test]
    fn independent_servers() {
        let url = parse("redlocks://u:p@a,b,c:1/1");
        assert_eq!(addresses(&url), ["a:6379", "b:6379", "c:1"]);
        assert_eq!(client(&url).redis_settings().username(), Some("u"));
    }

    #[test]
    fn errors_name_the_cause_and_hide_the_password() {
        for (service, url, expected) in [
            ("redis", "redis", "write redis://"),
            ("redis", "http://:hunter2@a", "write redis://"),
            ("redis", "redlock://:hunter2@a,b,c", "write redis://"),
            ("redis", "redis+cluster://:hunter2@a", "write redis://"),
            ("redis", "redis://:hunter2@", "a host is missing"),
            ("redis", "redis://:hunter2@a:99999", "a host is missing"),
            ("redis", "redis://:hunter2@a/locks", "the path must be the number"),
            (
                "redis",
                "redis://:hunter2@a/0/locks",
                "the path must be the number",
            ),
            (
                "redis",
                "redis://:hunter2@a?prefix=p,b?prefix=p",
                "once, at the end",
            ),
            ("redis", "redis+sentinel://:hunter2@a/main,b", "once, at the end"),
            ("redis", "redis://:hunter2@a?ca=f", "need TLS"),
            ("redis", "rediss://:hunter2@a?cert=f", "must be given together"),
            ("redis", "redis://:hunter2@a#insecure", "percent-encode"),
            ("redis", "redis://:hu?nter2@a", "percent-encode"),
            ("redis", "redis://me:12?nter2@a", "percent-encode"),
            ("redis", "redis://:hunter2@a?prefix=", "the prefix must not"),
            ("redis", "redis://:hunter2@a?prefix=a//b", "the prefix must not"),
            (
                "redis",
                "redis://:hunter2@a?timeout=1s",
                "unknown parameter \"timeout\"",
            ),
            ("redis", "redis+sentinel://:hunter2@a,b", "/master-name"),
            ("redlock", "redis://:hunter2@a", "write redis://"),
            ("redlock", "redlock://:hunter2@a", "odd number"),
            ("redlock", "redlock://:hunter2@a,b", "odd number"),
            ("redlock", "redlock://:hunter2@a,b,c,d", "odd number"),
            ("redlock", "redlock://:hunter2@a,b,a:6379", "different servers"),
        ] {
            let error = RedisUrl::parse(service, url)
                .map(|_| ())
                .expect_err(url)
                .to_string();
            assert!(
                error.contains(expected) && !error.contains("nter2"),
                "{url}: {error}"
            );
        }
    }
}
