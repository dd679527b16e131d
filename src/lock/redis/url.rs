//! URLs of Redis servers.
//!
//! The path is the number of the database, as for every Redis client, so the prefix of the keys is a
//! parameter: `redis://user:password@host:6379/0?prefix=fencegate/locks`.

use std::collections::HashSet;

use redis::{
    Client, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo, TlsMode,
    sentinel::{SentinelClient, SentinelNodeConnectionInfo, SentinelServerType},
};
use url::form_urlencoded;

use super::connection::{RedisClient, RedisServer};
use crate::{error::Error, lock::DEFAULT_PREFIX, server_url::ServerUrl};

const SCHEME_HINT: &str = "write redis://, redis+sentinel:// or redlock://; for TLS, rediss://, \
                       rediss+sentinel:// or redlocks://";
const SEVERAL_HOSTS_HINT: &str = "redis:// has one host: write redlock://host,host,host for independent servers, \
                             or redis+sentinel://host,host/master-name for sentinels";
const HOST_HINT: &str =
    "a host is missing or malformed: write host:6379, and percent-encode user and password";

/// The servers of a URL, and the prefix of the keys on them.
pub struct RedisUrl {
    /// One for `redis://`, several for `redlock://`.
    pub servers: Vec<RedisServer>,
    /// Prefix of the keys of all locks.
    pub prefix: String,
}

impl RedisUrl {
    /// Parses a URL of the lock service `redis` or `redlock`.
    ///
    /// # Errors
    /// [`Error::LockServiceUrl`], which never shows the password.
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
        crate::tls_provider::require()?;
    }
    let query = url.query.unwrap_or_default();
    let (login, hosts) = (url.login.unwrap_or_default(), &url.servers);

    let (mut prefix, mut sentinel_login) = (DEFAULT_PREFIX.to_owned(), RedisConnectionInfo::default());
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*name, kind) {
            ("prefix", _) => prefix = value.trim_matches('/').to_owned(),
            ("sentinel_user", "redis+sentinel") => sentinel_login = sentinel_login.set_username(value),
            ("sentinel_password", "redis+sentinel") => sentinel_login = sentinel_login.set_password(value),
            // A password with a question mark.
            _ if query.contains('@') => return Err(HOST_HINT.into()),
            _ => return Err(format!("unknown parameter {name:?}")),
        }
    }
    if prefix.is_empty() || prefix.contains("//") || prefix.chars().any(char::is_control) {
        return Err("the prefix has no control characters and no empty part".into());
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
            "the path is the number of the database; write the prefix of the keys as ?prefix=...".into(),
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
            let sentinels = hosts.iter().map(sentinel).collect::<Result<_, String>>()?;
            // User and password in the URL are those of the master. The sentinels know its host.
            vec![master_of(
                sentinels,
                master,
                is_tls,
                &server(login, "localhost")?,
            )?]
        }
        _ => {
            let servers = hosts.iter().map(|host| fixed(server(login, host)?));
            servers.collect::<Result<Vec<_>, String>>()?
        }
    };
    let addresses: HashSet<_> = servers.iter().map(|server| &server.address).collect();
    if kind == "redis" && servers.len() > 1 {
        return Err(SEVERAL_HOSTS_HINT.into());
    }
    if kind == "redlock"
        && (addresses.len() < 3 || addresses.len() % 2 == 0 || addresses.len() < servers.len())
    {
        return Err("redlock needs an odd number of different servers: three or more".into());
    }
    Ok(RedisUrl { servers, prefix })
}

fn server(is_tls: bool, login: &str, host: &str, database: &str) -> Result<ConnectionInfo, String> {
    let scheme = if is_tls { "rediss" } else { "redis" };
    // The third version of the protocol has messages on the same connection as answers.
    let url = format!("{scheme}://{login}@{host}/{database}?protocol=resp3");
    let server = url
        .into_connection_info()
        .ok()
        .filter(|_| !host.is_empty())
        .ok_or(HOST_HINT)?;
    // Without it, a request may wait for the acknowledgement of the one before.
    let tcp = server.tcp_settings().clone().set_nodelay(true);
    Ok(server.set_tcp_settings(tcp))
}

fn fixed(server: ConnectionInfo) -> Result<RedisServer, String> {
    Ok(RedisServer {
        address: server.addr().to_string(),
        client: RedisClient::Fixed(Box::new(Client::open(server).map_err(|_| HOST_HINT)?)),
    })
}

/// The master that sentinels name. It has the login, the database and the TCP settings of `like`.
fn master_of(
    sentinels: Vec<ConnectionInfo>,
    name: &str,
    is_tls: bool,
    like: &ConnectionInfo,
) -> Result<RedisServer, String> {
    let addresses: Vec<_> = sentinels
        .iter()
        .map(|sentinel| sentinel.addr().to_string())
        .collect();
    let mut master = SentinelNodeConnectionInfo::default()
        .set_redis_connection_info(like.redis_settings().clone())
        .set_tcp_settings(like.tcp_settings().clone());
    if is_tls {
        master = master.set_tls_mode(TlsMode::Secure);
    }
    let client = SentinelClient::build(sentinels, name, Some(master), SentinelServerType::Master);
    Ok(RedisServer {
        address: format!("{name} of {}", addresses.join(",")),
        client: RedisClient::Sentinel(Box::new(client.map_err(|_| HOST_HINT)?)),
    })
}
