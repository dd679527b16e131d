//! Properties of URLs of lock services.

use fencegate::internal::{
    lock::{etcd::EtcdUrl, redis::RedisUrl, zookeeper::ZookeeperUrl},
    net::url_scheme,
};

/// Stands for a password in the texts that are made up.
const PASSWORD_TEXT: &str = "s3cr3t";

/// A URL leads to servers and to a place for our keys, or is refused with an error that does not show passwords.
pub fn addresses(bytes: &[u8]) {
    let Ok(url) = std::str::from_utf8(bytes) else {
        return;
    };
    assert!(url.starts_with(url_scheme::of(url)) && url_scheme::of(url).chars().count() <= 20);
    shows_no_secret(url, redis(url));
    shows_no_secret(url, etcd(url));
    shows_no_secret(url, zookeeper(url));
}

/// The text before the last `@` may be a password, even if a parser takes it for another part.
fn shows_no_secret(url: &str, error: Option<String>) {
    let Some(error) = error else { return };
    if let Some((before, after)) = url.rsplit_once('@')
        && before.contains(PASSWORD_TEXT)
        && !after.contains(PASSWORD_TEXT)
    {
        assert!(!error.contains(PASSWORD_TEXT), "{error}");
    }
}

/// `host`, `host:port` or `[v6]:port`, with a port that is a plain number.
fn is_server(text: &str) -> bool {
    let port = match text.rsplit_once(']') {
        Some((_, "")) => return true,
        Some((_, end)) => end.strip_prefix(':'),
        None => text.split_once(':').map(|(_, port)| port),
    };
    let is_number = |port: &str| {
        port.parse()
            .is_ok_and(|number: u16| number > 0 && number.to_string() == port)
    };
    port.is_none_or(is_number)
        && !text.starts_with(':')
        && !text.contains(char::is_whitespace)
        && !text.is_empty()
}

fn is_prefix(prefix: &str) -> bool {
    !prefix.is_empty()
        && !prefix.ends_with('/')
        && !prefix.contains("//")
        && !prefix.contains(char::is_control)
}

fn redis(url: &str) -> Option<String> {
    let service = if url.starts_with("redlock") {
        "redlock"
    } else {
        "redis"
    };
    match RedisUrl::parse(service, url) {
        Ok(url) => {
            assert!(is_prefix(&url.prefix) && !url.prefix.starts_with('/'));
            assert_eq!(url.servers.len() % 2, 1);
            None
        }
        Err(error) => Some(error.to_string()),
    }
}

fn etcd(url: &str) -> Option<String> {
    match EtcdUrl::parse(url) {
        Ok(address) => {
            let (members, prefix) = (address.members, address.prefix);
            assert!(!members.is_empty() && is_prefix(&prefix), "{prefix:?}");
            for member in members {
                assert!(is_server(&member) && member.contains(':'), "{member}");
            }
            None
        }
        Err(error) => Some(error.to_string()),
    }
}

fn zookeeper(url: &str) -> Option<String> {
    let address = match ZookeeperUrl::parse(url) {
        Ok(address) => address,
        Err(error) => return Some(error.to_string()),
    };
    for server in &address.servers {
        assert!(is_server(server), "{server}");
        assert!(address.connect_string().split(',').any(|named| named == server));
    }
    let path = address.queue_path(&"a%b".parse().expect("a name"));
    let prefix = path
        .strip_suffix("/a%25b")
        .expect("the fence is the last segment");
    assert!(prefix.starts_with('/') && is_prefix(prefix));
    assert!(
        prefix
            .split('/')
            .skip(1)
            .all(|name| !matches!(name, "" | "." | ".."))
    );
    None
}
