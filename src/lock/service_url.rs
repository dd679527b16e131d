//! URLs of lock services: `scheme://user:password@host:1,host:2/path?name=value`.
//!
//! Errors never show a part of the URL, which may be a password.

use std::net::Ipv6Addr;

#[cfg(any(feature = "etcd", feature = "zookeeper"))]
use crate::net::server_url::decode;
use crate::{net::server_url::split_login, text};

/// For `a/prefix,b/prefix`, which would otherwise name only the server `a`.
pub const COMMA_IN_PATH: &str = "a comma must not follow the servers: list all servers first, and write the \
    prefix or path once, at the end";

/// The parts of a URL, still percent-encoded.
pub struct ServerUrl<'a> {
    pub scheme: &'a str,
    /// The `user:password` before the `@`.
    pub login: Option<&'a str>,
    /// `host`, `host:port`, `[v6]` or `[v6]:port` of each server.
    pub servers: Vec<&'a str>,
    pub path: &'a str,
    /// The query string, after the first question mark.
    pub query: Option<&'a str>,
}

/// Decoded user and password.
#[cfg(any(feature = "etcd", feature = "zookeeper"))]
pub struct Login {
    pub user: Vec<u8>,
    pub password: Vec<u8>,
}

impl<'a> ServerUrl<'a> {
    /// Parses a URL with one of these schemes.
    ///
    /// # Errors
    /// Returns a message that says how to fix the URL. For a wrong scheme or host, the message includes
    /// `format`, which describes a valid URL.
    pub fn parse(url: &'a str, schemes: &[&str], format: &str) -> Result<Self, String> {
        let (scheme, rest) = text::trim(url)
            .split_once("://")
            .filter(|(scheme, _)| schemes.contains(scheme))
            .ok_or(format)?;
        let (login, rest) = split_login(rest)?;
        let (rest, query) = match rest.split_once('?') {
            Some((rest, query)) => (rest, Some(query)),
            None => (rest, None),
        };
        let (servers, path) = rest.split_once('/').unwrap_or((rest, ""));
        if path.contains(',') {
            return Err(COMMA_IN_PATH.into());
        }
        let servers: Vec<_> = servers.split(',').collect();
        if servers.iter().any(|server| host_and_port(server).is_none()) {
            return Err(format!(
                "a host is missing or malformed: {format}, and percent-encode special characters in user and password"
            ));
        }
        Ok(Self {
            scheme,
            login,
            servers,
            path,
            query,
        })
    }

    /// Returns the decoded user and password, or `None` if the URL has no login. Fails if the login lacks the
    /// user or the colon.
    #[cfg(any(feature = "etcd", feature = "zookeeper"))]
    pub fn user_and_password(&self) -> Result<Option<Login>, &'static str> {
        let Some(login) = self.login else { return Ok(None) };
        match login.split_once(':') {
            Some((user, password)) if !user.is_empty() => Ok(Some(Login {
                user: decode(user).into(),
                password: decode(password).into(),
            })),
            _ => Err("write user:password before the @, with special characters percent-encoded"),
        }
    }

    /// Returns the names of the parameters, and their values, which are still encoded.
    pub fn parameters(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let parameters = self.query.unwrap_or_default().split('&');
        let parameters = parameters.filter(|parameter| !parameter.is_empty());
        parameters.map(|parameter| parameter.split_once('=').unwrap_or((parameter, "")))
    }
}

/// Parses `host`, `host:port`, `[v6]` or `[v6]:port`. The host keeps its brackets.
pub fn host_and_port(server: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match server.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(self::port(port)?)),
        _ => (server, None),
    };
    let refused = |c: char| matches!(c, ':' | '[' | ']') || c.is_whitespace() || c.is_control();
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_host = match bare {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && !host.contains(refused),
    };
    is_host.then_some((host, port))
}

/// Parses a port. Unlike `str::parse`, it rejects zero, a sign and leading zeros.
fn port(text: &str) -> Option<u16> {
    let number: u16 = text.parse().ok()?;
    (number > 0 && number.to_string() == text).then_some(number)
}
