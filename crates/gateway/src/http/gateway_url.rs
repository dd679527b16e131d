//! The public URL of a gateway, which browsers may use as their origin.

use std::{fmt, str::FromStr};

use url::{Host, Url};

/// The URL of a gateway, for example `https://gateway-1.example.com:7411`. Behind a proxy it may have a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayUrl(String);

impl GatewayUrl {
    /// The URL, without a slash at its end.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether clients use TLS.
    pub fn is_https(&self) -> bool {
        self.0.starts_with("https://")
    }
}

impl FromStr for GatewayUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const URL_EXAMPLE: &str = "write it as https://gateway-1.example.com:7411";
        let url = Url::parse(text).map_err(|error| format!("{error}; {URL_EXAMPLE}"))?;
        let is_unspecified = match url.host() {
            Some(Host::Ipv4(address)) => address.is_unspecified(),
            Some(Host::Ipv6(address)) => address.is_unspecified(),
            _ => false,
        };
        let problem = if !matches!(url.scheme(), "http" | "https") {
            "it does not begin with http:// or https://"
        } else if !url.username().is_empty() || url.password().is_some() {
            "it contains a user name or a password"
        } else if url.query().is_some() || url.fragment().is_some() {
            "it has a query or a fragment"
        } else if is_unspecified || url.port() == Some(0) {
            "clients cannot connect to this address"
        } else {
            return Ok(Self(url.as_str().trim_end_matches('/').to_owned()));
        };
        Err(format!("{problem}; {URL_EXAMPLE}"))
    }
}

impl fmt::Display for GatewayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
