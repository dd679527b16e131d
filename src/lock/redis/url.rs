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
