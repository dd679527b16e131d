//! Client configuration: address, credentials, certificates.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use futures::{FutureExt, TryFutureExt};
use reqwest::redirect::Policy;

use super::{Client, ClientError, bearer_token::BearerToken, error::describe, gateways::Gateways};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Configuration of a [`Client`].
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

    /// Like [`bearer_token`](Self::bearer_token), but reads the token from a file before each request, as a
    /// projected token in Kubernetes needs. While the file is missing or empty, the last token is sent.
    pub fn bearer_token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.bearer_token = Some(BearerToken::File(path.into(), Arc::default()));
        self
    }

    /// Like [`bearer_token`](Self::bearer_token), but calls a function before each request. The function
    /// should cache its token, and must not block the thread. If it fails, or outlasts the request's timeout,
    /// the request fails with [`ClientError::Credentials`].
    pub fn bearer_token_with<F, E>(mut self, fetch: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display,
    {
        let fetch = move || fetch().map_err(|error| error.to_string()).boxed();
        self.bearer_token = Some(BearerToken::Function(Arc::new(fetch)));
        self
    }

    /// Trusts gateways with a certificate that is signed by one of these, in PEM, and no longer those that
    /// the system trusts.
    pub fn root_certificates(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.root_certificates.push(pem.into());
        self
    }

    /// Sends a client certificate. `pem` has the certificate and its private key, one after the other.
    pub fn client_certificate(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.client_certificate = Some(pem.into());
        self
    }

    /// Sets how long the client retries a request after its first failure. Defaults to 10 s; zero never
    /// retries.
    pub fn retry_timeout(mut self, timeout: Duration) -> Self {
        self.retry_timeout = timeout;
        self
    }

    /// Returns the client. Does not connect yet.
    ///
    /// # Errors
    /// [`ClientError::Url`] if the URL cannot be used, [`ClientError::Credentials`] if a key or a certificate
    /// cannot.
    pub fn build(self) -> Result<Client, ClientError> {
        let gateways = Gateways::parse(&self.url)?;
        // Redirects are followed by `request.rs`, which checks where a token would go.
        let mut http = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .redirect(Policy::none())
            // If the application enables HTTP/2 in reqwest, a list's header `Link` is limited to 16 KiB.
            .http1_only();
        http = self.configure_tls(http)?;
        if gateways.proxies.is_none() {
            http = http.no_proxy();
        }
        if let Some(token) = &self.bearer_token {
            token.check()?;
        }
        Ok(Client {
            http: http.build().map_err(|error| credentials(&describe(&error)))?,
            gateways: Arc::new(gateways),
            retry_timeout: self.retry_timeout,
            bearer_token: self.bearer_token,
        })
    }

    #[cfg(feature = "client")]
    fn configure_tls(&self, mut http: reqwest::ClientBuilder) -> Result<reqwest::ClientBuilder, ClientError> {
        use reqwest::{Certificate, Identity};
        // Fails if the program has installed a TLS provider already, which then is used.
        let _ = rustls::crypto::ring::default_provider().install_default();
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

    /// The program chooses reqwest's TLS by its own features.
    #[cfg(not(feature = "client"))]
    fn configure_tls(&self, http: reqwest::ClientBuilder) -> Result<reqwest::ClientBuilder, ClientError> {
        match self.root_certificates.is_empty() && self.client_certificate.is_none() {
            true => Ok(http),
            false => Err(credentials("certificates need fencegate's feature `client`")),
        }
    }
}

fn credentials(detail: &str) -> ClientError {
    ClientError::Credentials(detail.to_owned())
}
