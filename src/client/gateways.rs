//! The gateways of a client. It uses one of them until that fails, and then the next one.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use tokio::sync::Notify;
use url::Url;

use super::ClientError;
use crate::net::server_url::split_login;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Gateways {
    /// The URLs, without trailing slashes. There is at least one.
    urls: Vec<String>,
    /// The index of the gateway in use.
    current: AtomicUsize,
    /// For each gateway: wakes the requests that wait for it, when it is found to be silent.
    silences: Vec<Notify>,
    /// The environment's proxies, to name them in errors: the HTTP client finds them by itself. `None` if all
    /// gateways are on this machine, and then the client uses no proxy.
    pub(super) proxies: Option<Matcher>,
}

impl Gateways {
    /// Parses URLs that are separated by commas. The path of a single URL may contain commas, too.
    pub(super) fn parse(text: &str) -> Result<Self, ClientError> {
        let is_single = text
            .split_once(',')
            .is_none_or(|(first, rest)| first.matches('/').count() > 2 && !rest.contains("://"));
        let urls = if is_single {
            vec![parse_url(text)?]
        } else {
            text.split(',').map(parse_url).collect::<Result<_, _>>()?
        };
        Ok(Self {
            proxies: (!urls.iter().all(is_loopback)).then(Matcher::from_system),
            urls: urls
                .iter()
                .map(|url| url.as_str().trim_end_matches('/').to_owned())
                .collect(),
            current: AtomicUsize::new(0),
            silences: urls.iter().map(|_| Notify::new()).collect(),
        })
    }

    pub(super) fn urls(&self) -> &[String] {
        &self.urls
    }

    pub(super) fn current(&self) -> &str {
        &self.urls[self.current_index()]
    }

    pub(super) fn current_index(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Switches to the next gateway, unless the client has already left the one at `index`. So concurrent
    /// failures cause only one switch.
    pub(super) fn leave(&self, index: usize) {
        let next = (index + 1) % self.urls.len();
        let _ = self
            .current
            .compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Tells the requests that wait for the gateway at `index` to give up, if another one is in use.
    pub(super) fn report_silence(&self, index: usize) {
        if self.urls[index] != self.current() {
            self.silences[index].notify_waiters();
        }
    }

    /// Returns the URL of a path. [`Gateways::route`] chooses the gateway when the request is sent.
    pub(super) fn url_of(&self, path: &str) -> String {
        format!("{}{path}", self.urls[0])
    }

    /// Points a URL from [`Gateways::url_of`] to the gateway in use.
    pub(super) fn route(&self, url: &mut Url) -> Attempt<'_> {
        let index = self.current_index();
        if let Some(path) = url.as_str().strip_prefix(&self.urls[0])
            && let Ok(routed) = Url::parse(&format!("{}{path}", self.urls[index]))
        {
            *url = routed;
        }
        Attempt {
            gateways: self,
            index,
            has_failed: true,
        }
    }

    /// Returns the gateway that a request for this URL goes to, for errors.
    pub(super) fn name(&self, url: &Url) -> String {
        let serves = |gateway: &&String| url.as_str().starts_with(&format!("{gateway}/"));
        let gateway = self.urls.iter().find(serves).cloned();
        gateway.unwrap_or_else(|| origin(url))
    }

    /// Adds the proxy that a request for this URL goes through to the cause of its failure.
    pub(super) fn with_proxy(&self, url: &Url, cause: String) -> String {
        let proxy = || self.proxies.as_ref()?.intercept(&origin(url).parse().ok()?);
        match proxy() {
            Some(proxy) => format!("{cause}, on the way through the proxy {}", describe_proxy(&proxy)),
            None => cause,
        }
    }
}

/// Returns the scheme, the host and the port of a proxy, or what is wrong with its variable. Its URI is not
/// safe to show: if the password contains an `@`, the URI has the rest of that password.
fn describe_proxy(proxy: &Intercept) -> String {
    let uri = proxy.uri();
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    // If a character such as `/` ends the login early, even the host and the port are parts of the login.
    for name in ["all_proxy", "http_proxy", "https_proxy"] {
        for name in [name.to_owned(), name.to_uppercase()] {
            let url = std::env::var(&name).unwrap_or_default();
            let rest = url.split_once("://").map_or(&*url, |(_, rest)| rest);
            if let Err(rule) = split_login(rest)
                && rest.contains(authority)
            {
                return format!("in {name}: {rule}");
            }
        }
    }
    let address = authority.rsplit('@').next().unwrap_or_default();
    format!("{}://{address}", uri.scheme_str().unwrap_or("http"))
}

/// A request to one gateway. Unless the gateway serves the request, later requests go to the next gateway.
/// That also applies if the caller drops the request after a timeout.
pub(super) struct Attempt<'a> {
    gateways: &'a Gateways,
    index: usize,
    has_failed: bool,
}

impl Attempt<'_> {
    pub(super) fn gateway_url(&self) -> &str {
        &self.gateways.urls[self.index]
    }

    /// Waits until [`Gateways::report_silence`] names this gateway.
    pub(super) async fn until_silent(&self) {
        self.gateways.silences[self.index].notified().await;
    }

    pub(super) fn end(mut self, error: Option<&ClientError>) {
        self.has_failed = error.is_some_and(ClientError::is_gateway_failure);
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.has_failed {
            self.gateways.leave(self.index);
        }
    }
}

fn parse_url(text: &str) -> Result<Url, ClientError> {
    let url = Url::parse(text).map_err(|error| ClientError::Url(error.to_string()))?;
    let detail = match url.scheme() {
        "http" | "https" if !url.username().is_empty() || url.password().is_some() => {
            "it contains a user or a password, which could end up in logs; give an API key instead".into()
        }
        "http" | "https" if url.query().is_some() || url.fragment().is_some() => {
            "it contains a query or a fragment".into()
        }
        "http" | "https" => return Ok(url),
        scheme => {
            let hint = crate::net::url_scheme::hint(scheme, &["http", "https"]);
            format!("it begins with {scheme}:{hint}")
        }
    };
    Err(ClientError::Url(detail))
}

/// Returns whether requests to this URL stay on this machine.
fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(url::Host::Ipv4(address)) => address.is_loopback(),
        Some(url::Host::Ipv6(address)) => address.is_loopback(),
        Some(url::Host::Domain(name)) => name == "localhost",
        None => false,
    }
}

/// Returns the scheme, host and port of a URL. The rest of the URL may contain secrets.
fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}
