//! Authentication and authorization.
//!
//! A middleware first authenticates each request and adds an `AuthenticatedClient`, from which handlers
//! extract the `Principal`. That may be anonymous on a public route, or if authentication is off.
//!
//! Rights are checked by the handlers, with the methods of `Principal` or with an extractor:
//! `LeasableFence`, `WritableFence` and `ReadableFence` return the fence in the path only if the client has
//! the right. That depends on names alone, so the answer never tells whether a fence exists.
//!
//! Credentials are an API key or a JWT in the header `Authorization`, or a TLS client certificate. With the
//! header, the certificate does not count.

mod api_key;
mod authenticated_client;
mod certificate;
mod clients_file;
mod clients_reload;
mod credential_cache;
mod jwks;
mod jwt;
mod key_reload;
mod principal;
mod rights;

use std::{
    fmt,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::http::{HeaderMap, HeaderValue, header};
use axum_server::tls::TlsInfo;
use fencegate::internal::handler::problem::{ApiError, types::UNAUTHENTICATED};
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use super::{ReferencedFileError, referenced_file};
use credential_cache::CredentialCache;
use jwt::JwtVerifier;

pub(super) use api_key::ApiKeyId;
pub use api_key::{ApiKey, HashedKey};
pub(super) use authenticated_client::AuthenticatedClient;
pub(super) use clients_reload::ClientsReload;
pub use jwt::{Jwt, JwtAlgorithm};
pub use principal::{ClientNameError, check_name};
pub(super) use principal::{LeasableFence, Principal, ReadableFence, WritableFence};
#[doc(hidden)]
pub use {
    api_key::{API_KEY_PREFIX, key_id},
    certificate::names,
    clients_file::ClientsFile,
    rights::{FencePattern, MAX_PATTERNS, Right, Rights},
};

const CERTIFICATE_CACHE_TIME: Duration = Duration::from_secs(3600);

/// Challenges as in RFC 6750, without and with a refused credential.
const BEARER_CHALLENGE: &str = r#"Bearer realm="fencegate""#;
const INVALID_TOKEN_CHALLENGE: &str = r#"Bearer realm="fencegate", error="invalid_token""#;

/// Sources of the clients and their credentials.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Credentials {
    /// The clients file: API keys, certificate names, JWT subjects and rights.
    pub clients: Option<PathBuf>,
    /// Which JWTs are accepted. Without it, none are.
    pub jwt: Option<Jwt>,
}

/// Authenticates requests. Clones share the loaded clients.
#[derive(Clone)]
pub struct Authentication(Arc<AuthenticationState>);

struct AuthenticationState {
    credentials: Credentials,
    loaded: RwLock<Arc<LoadedCredentials>>,
}

struct LoadedCredentials {
    clients: Arc<ClientsFile>,
    jwt: Option<Arc<JwtVerifier>>,
    cache: CredentialCache,
    /// Cancelled when newer credentials are loaded.
    reloaded: CancellationToken,
}

impl Authentication {
    /// Loads the files. An error names the file, and shows no secret.
    pub fn load(credentials: Credentials) -> Result<Self, AuthError> {
        let loaded = RwLock::new(Arc::new(LoadedCredentials::load(&credentials)?));
        Ok(Self(Arc::new(AuthenticationState { credentials, loaded })))
    }

    /// Loads the files again, for all later requests. Event streams end, so that their clients authenticate
    /// again. After an error, the previous credentials stay valid.
    pub fn reload(&self) -> Result<(), AuthError> {
        let loaded = Arc::new(LoadedCredentials::load(&self.0.credentials)?);
        let mut current = self.0.loaded.write();
        std::mem::replace(&mut *current, loaded).reloaded.cancel();
        Ok(())
    }

    /// Replaces the credentials, unless another reload has replaced `before` in the meantime.
    fn compare_and_swap(&self, before: &Arc<LoadedCredentials>, loaded: LoadedCredentials) -> bool {
        let mut current = self.0.loaded.write();
        if !Arc::ptr_eq(&current, before) {
            return false;
        }
        *current = Arc::new(loaded);
        before.reloaded.cancel();
        true
    }

    /// Verifies the credential of a request: its header `Authorization`, or else its certificate.
    pub(super) fn authenticate(
        &self,
        headers: &HeaderMap,
        tls: Option<&TlsInfo>,
    ) -> Result<AuthenticatedClient, ApiError> {
        let loaded = self.0.loaded.read().clone();
        let mut values = headers.get_all(header::AUTHORIZATION).iter();
        let certificate = tls.and_then(|tls| tls.peer_certificates.first());
        match (values.next(), values.next(), certificate) {
            (Some(value), None, _) => loaded.authenticate_header(value),
            (Some(_), Some(_), _) => Err(invalid_credential("the request has two Authorization headers")),
            (None, _, Some(der)) => loaded.authenticate_certificate(der),
            (None, _, None) => {
                let detail =
                    "send an API key or a JWT as Authorization: Bearer ..., or use a TLS client certificate";
                Err(ApiError::new(UNAUTHENTICATED, detail).header(header::WWW_AUTHENTICATE, BEARER_CHALLENGE))
            }
        }
    }
}

impl LoadedCredentials {
    fn load(credentials: &Credentials) -> Result<Self, AuthError> {
        if credentials.clients.is_none() && credentials.jwt.is_none() {
            return Err(AuthError::NoCredentials);
        }
        let clients = match &credentials.clients {
            None => ClientsFile::default(),
            Some(path) => {
                let text = referenced_file::read_text(path)?;
                ClientsFile::parse(&text).map_err(|detail| ReferencedFileError::new(path, detail))?
            }
        };
        let jwt = credentials.jwt.as_ref().map(JwtVerifier::load).transpose()?;
        Ok(Self::new(Arc::new(clients), jwt.map(Arc::new)))
    }

    fn new(clients: Arc<ClientsFile>, jwt: Option<Arc<JwtVerifier>>) -> Self {
        Self {
            clients,
            jwt,
            cache: CredentialCache::default(),
            reloaded: CancellationToken::new(),
        }
    }

    fn authenticate_header(&self, value: &HeaderValue) -> Result<AuthenticatedClient, ApiError> {
        let Some(credential) = bearer_credential(value) else {
            return Err(invalid_credential(
                "Authorization must be Bearer, followed by a space and an API key or a JWT",
            ));
        };
        if credential.starts_with(API_KEY_PREFIX) {
            let client = self.clients.by_key(credential).cloned();
            let client = client.ok_or_else(|| invalid_credential("no client has this API key"))?;
            return Ok(self.authenticated(client, None));
        }
        let Some(verifier) = &self.jwt else {
            return Err(invalid_credential(
                "this is not an API key, and the gateway does not accept JWTs",
            ));
        };
        self.cached(credential.as_bytes(), || {
            verifier.verify(credential, &self.clients)
        })
    }

    fn authenticate_certificate(&self, der: &[u8]) -> Result<AuthenticatedClient, ApiError> {
        self.cached(der, || {
            let names = certificate::names(der);
            let mut clients: Vec<_> = names
                .iter()
                .filter_map(|name| self.clients.by_certificate_name(name))
                .collect();
            clients.dedup_by_key(|client| client.name());
            let detail = match clients[..] {
                [client] => return Ok((client.clone(), SystemTime::now() + CERTIFICATE_CACHE_TIME)),
                [] => "no client has this certificate",
                _ => "the names in this certificate match more than one client",
            };
            Err(invalid_credential(detail).cause(format!("the names of the certificate are {names:?}")))
        })
    }

    fn cached(
        &self,
        credential: &[u8],
        verify: impl FnOnce() -> Result<(Principal, SystemTime), ApiError>,
    ) -> Result<AuthenticatedClient, ApiError> {
        if let Some(authenticated) = self.cache.get(credential) {
            return Ok(authenticated);
        }
        let (client, expires_at) = verify()?;
        let authenticated = self.authenticated(client, Some(expires_at));
        self.cache.insert(credential, authenticated.clone());
        Ok(authenticated)
    }

    fn authenticated(&self, client: Principal, expires_at: Option<SystemTime>) -> AuthenticatedClient {
        AuthenticatedClient {
            client,
            expires_at,
            reloaded: self.reloaded.clone(),
        }
    }
}

fn invalid_credential(detail: &'static str) -> ApiError {
    ApiError::new(UNAUTHENTICATED, detail).header(header::WWW_AUTHENTICATE, INVALID_TOKEN_CHALLENGE)
}

/// Returns the credential after `Bearer`, in any case, and one or more spaces (RFC 6750, 7235).
fn bearer_credential(value: &HeaderValue) -> Option<&str> {
    let (scheme, credential) = value.to_str().ok()?.split_once(' ')?;
    let credential = credential.trim_matches(' ');
    let is_token = !credential.is_empty()
        && credential
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b',');
    (scheme.eq_ignore_ascii_case("bearer") && is_token).then_some(credential)
}

impl fmt::Debug for Authentication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Authentication")
            .field(&self.0.credentials)
            .finish()
    }
}

/// Why the clients cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AuthError {
    /// A file is missing or invalid.
    #[error(transparent)]
    File(#[from] ReferencedFileError),
    /// JWTs are enabled, but there is no key to verify them.
    #[error("JWTs need a key to verify them: name its file")]
    NoJwtKey,
    /// Neither a clients file nor JWTs are configured.
    #[error("authentication needs a clients file, or a key for JWTs")]
    NoCredentials,
}
