//! Client configuration: address, credentials, certificates.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use futures::{FutureExt, TryFutureExt};
use reqwest::redirect::Policy;

use super::{
    Client, ClientError,
    bearer_token::BearerToken,
    error::describe,
    gateways::{CONNECT_TIMEOUT, Gateways},
    renewal_pools::RenewalPools,
};

const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// A builder for a [`Client`] with credentials, certificates or another retry timeout. You get one from
/// [`Client::builder`].
#[derive(Clone)]
pub struct ClientBuilder {
    url: String,
    bearer_token: Option<BearerToken>,
    root_certificates: Vec<Vec<u8>>,
    client_certificate: Option<Vec<u8>>,
    retry_timeout: Duration,
}

// The builder never calls the token's function, so a panic cannot leave it half changed.
impl std::panic::UnwindSafe for ClientBuilder {}
impl std::panic::RefUnwindSafe for ClientBuilder {}

/// Hides the credentials.
impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder")
            .field("retry_timeout", &self.retry_timeout)
            .finish_non_exhaustive()
    }
}

impl ClientBuilder {
    pub(super) fn new(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            bearer_token: None,
            root_certificates: Vec::new(),
            client_certificate: None,
            retry_timeout: DEFAULT_RETRY_TIMEOUT,
        }
    }

    /// Sends an API key or a JSON web token with every request, as `Authorization: Bearer`.
    pub fn bearer_token(mut self, token: impl Into<String>) -> Self {
        self.bearer_token = Some(BearerToken::Fixed(token.into()));
        self
    }

    /// Like [`bearer_token`](Self::bearer_token), but reads the token from a file before each request, for
    /// example a projected token in Kubernetes.
    ///
    /// The file must be readable when you call [`build`](Self::build). If it is missing or empty later, the
    /// client sends the last token that it has read.
    pub fn bearer_token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.bearer_token = Some(BearerToken::File(path.into(), Arc::default()));
        self
    }

    /// Like [`bearer_token`](Self::bearer_token), but calls a function before each request to get the token.
    ///
    /// The function should cache its token, and must not block the thread. If it fails, or takes longer than
    /// the request's timeout, the request fails with [`ClientError::Credentials`].
    pub fn bearer_token_with<F, E>(mut self, fetch: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display,
    {
        let fetch = move || fetch().map_err(|error| error.to_string()).boxed();
        self.bearer_token = Some(BearerToken::Function(Arc::new(fetch)));
        self
    }

    /// Trusts the certificate authorities in `pem` instead of those of the system. Each call adds to the
    /// authorities of earlier calls.
    ///
    /// This needs the Cargo feature `client`. With only `client-base`, [`build`](Self::build) fails.
    pub fn root_certificates(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.root_certificates.push(pem.into());
        self
    }

    /// Authenticates with a TLS client certificate. `pem` must contain the certificate and its private key.
    ///
    /// This needs the Cargo feature `client`. With only `client-base`, [`build`](Self::build) fails.
    pub fn client_certificate(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.client_certificate = Some(pem.into());
        self
    }

    /// Sets how long the client [retries](crate::client#retries) a request after its first failure. It goes
    /// on for longer if it has not yet tried each gateway. The default is 10 seconds. Zero turns retries off.
    pub fn retry_timeout(mut self, timeout: Duration) -> Self {
        self.retry_timeout = timeout;
        self
    }

    /// Returns the client. It does not connect until its first request.
    ///
    /// # Errors
    /// Returns [`ClientError::Url`] if a URL is not an `http` or `https` URL, or if it contains a user, a
    /// password, a query or a fragment. Returns [`ClientError::Credentials`] if the token's file cannot be
    /// read, or if the token or a certificate is invalid.
    pub fn build(self) -> Result<Client, ClientError> {
        let gateways = Gateways::parse(&self.url)?;
        let http = self.http_builder(&gateways)?.connect_timeout(CONNECT_TIMEOUT);
        if let Some(token) = &self.bearer_token {
            token.check()?;
        }
        let builder = self.clone();
        let settings = Box::new(move |gateways: &Gateways| builder.http_builder(gateways).ok());
        Ok(Client {
            http: http.build().map_err(|error| credentials(&describe(&error)))?,
            renewal_pools: Arc::new(RenewalPools::new(settings, &gateways)),
            gateways: Arc::new(gateways),
            retry_timeout: self.retry_timeout,
            bearer_token: self.bearer_token,
        })
    }

    /// Returns the settings that all of the client's connections have.
    fn http_builder(&self, gateways: &Gateways) -> Result<reqwest::ClientBuilder, ClientError> {
        // Follow no redirect, because the token would go along.
        let mut http = reqwest::Client::builder()
            .redirect(Policy::none())
            // Keep to HTTP/1, even if the application enables HTTP/2 in reqwest. HTTP/2 would limit the
            // `Link` header of a list to 16 KiB.
            .http1_only();
        if gateways.proxies.is_none() {
            http = http.no_proxy();
        }
        self.configure_tls(http)
    }

    #[cfg(feature = "client")]
    fn configure_tls(&self, mut http: reqwest::ClientBuilder) -> Result<reqwest::ClientBuilder, ClientError> {
        use reqwest::{Certificate, Identity};
        crate::net::tls_provider::install_ring();
        let mut roots = Vec::new();
        for pem in &self.root_certificates {
            match Certificate::from_pem_bundle(pem) {
                Ok(certificates) if !certificates.is_empty() => roots.extend(certificates),
                _ => {
                    return Err(credentials(
                        "the file of root certificates contains no PEM certificate",
                    ));
                }
            }
        }
        if !roots.is_empty() {
            http = http.tls_certs_only(roots);
        }
        if let Some(pem) = &self.client_certificate {
            let identity = Identity::from_pem(pem).map_err(|_| {
                credentials("the client certificate or its private key is missing, or not PEM")
            })?;
            http = http.identity(identity);
        }
        Ok(http)
    }

    /// Without the feature `client`, the application chooses the TLS backend through reqwest's features.
    #[cfg(not(feature = "client"))]
    fn configure_tls(&self, http: reqwest::ClientBuilder) -> Result<reqwest::ClientBuilder, ClientError> {
        if self.root_certificates.is_empty() && self.client_certificate.is_none() {
            Ok(http)
        } else {
            Err(credentials("certificates need fencegate's feature `client`"))
        }
    }
}

fn credentials(detail: &str) -> ClientError {
    ClientError::Credentials(detail.to_owned())
}
