//! Servers' URLs, and the provider of TLS.

pub(crate) mod server_url;
#[cfg(any(
    feature = "etcd",
    feature = "redis",
    feature = "zookeeper-tls",
    feature = "client"
))]
pub(crate) mod tls_provider;
pub(crate) mod url_scheme;
