//! Protection against other web sites (CSRF and DNS rebinding).
//!
//! Any page can make its visitor's browser send requests to a gateway that the browser can reach, and the
//! browser adds credentials that need no script: its network address, and client certificates. The header
//! `Origin` names the page's site, at least in requests that may change something. After DNS rebinding, when
//! a site's own name points to this machine, `Host` names the site.
//!
//! A gateway with authentication checks only `Origin`, and not in requests with an API key or a JWT, because
//! browsers never add those by themselves.

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::{
    extract::Request,
    http::{HeaderValue, header, uri::Authority},
};
use fencegate::internal::handler::problem::{ApiError, types::*};

use crate::http::GatewayUrl;

/// The host names and the origin of this gateway.
pub(in crate::http) struct OwnOrigin {
    /// Whether the gateway listens on a loopback address, so that its host names are those of this machine.
    is_loopback: bool,
    advertised: Option<Origin>,
}

/// The origin of a web page. The host is in lower case.
#[derive(PartialEq)]
struct Origin {
    host: String,
    port: u16,
    /// The port that URLs of this scheme may leave out.
    default_port: u16,
}

impl OwnOrigin {
    pub(in crate::http) fn new(is_loopback: bool, advertised: Option<&GatewayUrl>) -> Self {
        let advertised = advertised.and_then(|url| url::Url::parse(url.as_str()).ok());
        Self {
            is_loopback,
            advertised: advertised.and_then(|url| Origin::parse(&url.origin().ascii_serialization())),
        }
    }

    /// Refuses a host name that is not this machine's, if the gateway listens on loopback.
    pub(in crate::http) fn check_host(&self, request: &Request) -> Result<(), ApiError> {
        let is_own = |host: Option<&str>| match host {
            // Only programs leave it empty. Browsers never do.
            Some("") => true,
            Some(text) => host_and_port(text, 0).is_some_and(|(host, _)| self.is_own_host(&host)),
            None => false,
        };
        if !self.is_loopback || hosts(request).all(is_own) {
            return Ok(());
        }
        Err(ApiError::new(
            HOST_NOT_ALLOWED,
            "without authentication, a gateway on loopback only accepts an IP address, localhost and the host of --advertise as its \
             host name: another name may be that of a web site",
        ))
    }

    /// Refuses requests of pages of other sites.
    pub(in crate::http) fn check_origin(&self, request: &Request) -> Result<(), ApiError> {
        let is_own = |value: &HeaderValue| {
            let Some(origin) = value.to_str().ok().and_then(Origin::parse) else {
                return false;
            };
            let mut hosts = hosts(request).peekable();
            let is_host = hosts.peek().is_some() && hosts.all(|host| origin.has_host(host));
            is_host || self.advertised.as_ref() == Some(&origin)
        };
        if request.headers().get_all(header::ORIGIN).iter().all(is_own) {
            return Ok(());
        }
        Err(ApiError::new(
            ORIGIN_NOT_ALLOWED,
            "this request has the Origin of another web site, and no API key or JWT. If a proxy gives the \
             gateway another name, set --advertise",
        ))
    }

    /// IP addresses belong to no web site, and names under `localhost` are this machine's (RFC 6761).
    fn is_own_host(&self, host: &str) -> bool {
        let v6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        host.parse::<Ipv4Addr>().is_ok()
            || v6.is_some_and(|v6| v6.parse::<Ipv6Addr>().is_ok())
            || host == "localhost"
            || host.ends_with(".localhost")
            || self.advertised.as_ref().is_some_and(|own| own.host == host)
    }
}

/// Returns the hosts that a request names, in its target and in `Host`; `None` for one that is not text.
fn hosts(request: &Request) -> impl Iterator<Item = Option<&str>> {
    let target = request
        .uri()
        .authority()
        .map(|authority| Some(authority.as_str()));
    let headers = request.headers().get_all(header::HOST).iter();
    target.into_iter().chain(headers.map(|host| host.to_str().ok()))
}

/// Returns the host name in lower case, and the port.
fn host_and_port(text: &str, default_port: u16) -> Option<(String, u16)> {
    let authority: Authority = text.parse().ok().filter(|_| !text.contains('@'))?;
    let host = authority.host();
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    Some((host, authority.port_u16().unwrap_or(default_port)))
}

impl Origin {
    fn parse(text: &str) -> Option<Self> {
        let (scheme, authority) = text.split_once("://")?;
        let default_port = match scheme {
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        let (host, port) = host_and_port(authority, default_port)?;
        Some(Self {
            host,
            port,
            default_port,
        })
    }

    fn has_host(&self, host: Option<&str>) -> bool {
        let parsed = host.and_then(|host| host_and_port(host, self.default_port));
        parsed.is_some_and(|(host, port)| host == self.host && port == self.port)
    }
}
