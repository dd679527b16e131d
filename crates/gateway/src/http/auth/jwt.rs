//! JSON Web Tokens.
//!
//! The algorithm is the configured one, not the one in the header of a token. Otherwise a token could choose
//! an algorithm in which a public key is the secret. Claims are read only after the signature was verified.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use fencegate::internal::{handler::problem::ApiError, text};
use jsonwebtoken::{
    Algorithm, DecodingKey, Validation,
    errors::{Error, ErrorKind},
};
use serde::Deserialize;
use serde_json::{Map, Value};
use x509_parser::pem::parse_x509_pem;

use super::{
    AuthError, clients_file::ClientsFile, invalid_credential, jwks, principal::Principal, rights::Rights,
};
use crate::http::{ReferencedFileError, referenced_file};

/// The minimum length of an HS256 secret, which is the length of the hash (RFC 7518, 3.2).
const MIN_SECRET_LENGTH: usize = 32;
const MAX_JWT_LENGTH: usize = 16 * 1024;

/// Signature algorithm of JWTs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum JwtAlgorithm {
    /// HMAC with SHA-256: one secret signs and verifies.
    Hs256,
    /// RSA, PKCS #1 1.5, with SHA-256.
    Rs256,
    /// ECDSA over P-256 with SHA-256.
    Es256,
    /// Ed25519.
    EdDsa,
}

impl JwtAlgorithm {
    pub const ALL: [Self; 4] = [Self::Hs256, Self::Rs256, Self::Es256, Self::EdDsa];

    /// The name in the header of a JWT.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Hs256 => "HS256",
            Self::Rs256 => "RS256",
            Self::Es256 => "ES256",
            Self::EdDsa => "EdDSA",
        }
    }

    pub(super) fn in_library(self) -> Algorithm {
        self.as_str()
            .parse()
            .expect("the library has all of these algorithms")
    }

    /// Returns the keys in a file. `skipped` gets the warnings about keys that are left out.
    fn parse_keys(self, bytes: &[u8], skipped: &mut Vec<String>) -> Result<Vec<DecodingKey>, String> {
        if self == Self::Hs256 {
            return parse_secret(bytes);
        }
        let text = text::decode(bytes)?;
        if text.trim_start().starts_with('{') {
            return jwks::parse(&text, self, skipped);
        }
        let mut keys = Vec::new();
        let blocks: Vec<_> = pem_blocks(&text).collect();
        for (index, block) in blocks.iter().enumerate() {
            // In a chain, a certificate is followed by those of its authorities, which sign no JWTs.
            if keys.is_empty() || !block.contains("-----BEGIN CERTIFICATE") {
                keys.push(self.parse_public_key(block)?);
            } else if is_authority_of(block, blocks[index - 1]) != Some(true) {
                skipped.push(format!(
                    "has a certificate in PEM block {}, and only the first block may be one: if its key \
                     signs JWTs, move it to a file of its own",
                    index + 1
                ));
            }
        }
        if keys.is_empty() {
            Err(format!("is not a public key for {} in PEM", self.as_str()))
        } else {
            Ok(keys)
        }
    }

    fn parse_public_key(self, pem: &str) -> Result<DecodingKey, String> {
        /// Length of a point on P-256: a byte, and two coordinates.
        const P256_KEY_LENGTH: usize = 65;
        if pem.lines().next().is_some_and(|line| line.contains("PRIVATE")) {
            return Err(
                "contains a private key: name its public key, which `openssl pkey -pubout` writes".into(),
            );
        }
        let key = match self {
            Self::Rs256 => DecodingKey::from_rsa_pem(pem.as_bytes()),
            Self::Es256 => DecodingKey::from_ec_pem(pem.as_bytes()),
            _ => DecodingKey::from_ed_pem(pem.as_bytes()),
        };
        let is_other_curve = |key: &DecodingKey| {
            self == Self::Es256
                && key
                    .try_get_as_bytes()
                    .is_ok_and(|key| key.len() != P256_KEY_LENGTH)
        };
        match key {
            Ok(key) if is_other_curve(&key) => {
                Err("is not a key for the curve P-256, which ES256 needs".into())
            }
            key => key.map_err(|_| format!("is not a public key for {} in PEM", self.as_str())),
        }
    }
}

/// Returns the blocks of a PEM file, each from its BEGIN to its END.
fn pem_blocks(text: &str) -> impl Iterator<Item = &str> {
    let begins = text.match_indices("-----BEGIN ").map(|(begin, _)| &text[begin..]);
    begins.map(|block| {
        let end = block.find("-----END ").unwrap_or(block.len());
        let line_end = block[end..].find('\n').map_or(block.len(), |length| end + length);
        &block[..line_end]
    })
}

/// Returns whether `authority` follows `certificate` in a chain, or `None` if either is no certificate. The
/// self-signed certificates of one issuer often have the same name, but form no chain.
fn is_authority_of(authority: &str, certificate: &str) -> Option<bool> {
    let (_, authority) = parse_x509_pem(authority.as_bytes()).ok()?;
    let (_, certificate) = parse_x509_pem(certificate.as_bytes()).ok()?;
    let authority = authority.parse_x509().ok()?;
    let certificate = certificate.parse_x509().ok()?;
    let issuer = certificate.issuer().as_raw();
    Some(issuer == authority.subject().as_raw() && issuer != certificate.subject().as_raw())
}

/// Returns the secret in a file, both with and without its trailing white space. An editor may have added a
/// line break, but random bytes may also end in one.
fn parse_secret(bytes: &[u8]) -> Result<Vec<DecodingKey>, String> {
    let text = bytes.trim_ascii_start();
    if text.starts_with(b"-----BEGIN")
        || text.starts_with(b"{") && text.windows(5).any(|part| part == b"\"kty\"")
    {
        return Err("is a key, not a secret: every client with the public key could sign".into());
    }
    let secret = bytes.trim_ascii_end();
    if secret.len() < MIN_SECRET_LENGTH {
        return Err(format!("is a secret of less than {MIN_SECRET_LENGTH} bytes"));
    }
    let mut secrets = vec![secret, bytes];
    secrets.dedup();
    let keys = secrets.into_iter().map(DecodingKey::from_secret);
    keys.collect::<Result<_, _>>().map_err(|error| error.to_string())
}

/// Which JWTs are accepted.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Jwt {
    /// The only accepted algorithm.
    pub algorithm: JwtAlgorithm,
    /// Files with public keys, in PEM or as a JWKS, or with a secret for [`JwtAlgorithm::Hs256`]. Any of them
    /// may have signed a token, so that keys can be rotated.
    pub keys: Vec<PathBuf>,
    /// Accepted audiences (`aud`). Without any, a token that has an audience is rejected.
    pub audiences: Vec<String>,
    /// Accepted issuers (`iss`). Without any, the issuer is not checked.
    pub issuers: Vec<String>,
    /// The claim with the client's rights. Defaults to `fencegate`.
    pub rights_claim: String,
    /// Accepted difference between the clocks of the issuer and of this machine. Defaults to 30 s.
    pub leeway: Duration,
}

impl Jwt {
    /// Accepts tokens that were signed with this algorithm and one of these keys.
    pub fn new(algorithm: JwtAlgorithm, keys: Vec<PathBuf>) -> Self {
        Self {
            algorithm,
            keys,
            audiences: Vec::new(),
            issuers: Vec::new(),
            rights_claim: "fencegate".into(),
            leeway: Duration::from_secs(30),
        }
    }

    pub(super) fn read_key_files(&self) -> Result<Vec<Vec<u8>>, ReferencedFileError> {
        self.keys
            .iter()
            .map(|path| referenced_file::read_bytes(path))
            .collect()
    }
}

pub(super) struct JwtVerifier {
    /// The contents of the key files.
    pub(super) files: Vec<Vec<u8>>,
    keys: Vec<DecodingKey>,
    validation: Validation,
    rights_claim: String,
}

type JwtClaims = Map<String, Value>;

impl JwtVerifier {
    pub(super) fn load(jwt: &Jwt) -> Result<Self, AuthError> {
        // Fails if this process has already chosen a provider.
        let _ = jsonwebtoken::crypto::rust_crypto::DEFAULT_PROVIDER.install_default();
        if jwt.keys.is_empty() {
            return Err(AuthError::NoJwtKey);
        }
        let mut keys = Vec::new();
        let mut warnings = Vec::new();
        let files = jwt.read_key_files()?;
        for (path, bytes) in jwt.keys.iter().zip(&files) {
            let in_file = |detail| ReferencedFileError::new(path, detail);
            let mut skipped = Vec::new();
            keys.extend(jwt.algorithm.parse_keys(bytes, &mut skipped).map_err(in_file)?);
            warnings.extend(skipped.into_iter().map(in_file));
        }
        // Warn only after all files have loaded, because a failed reload is retried every second.
        for error in warnings {
            tracing::warn!(%error, "JWT key skipped");
        }
        let mut validation = Validation::new(jwt.algorithm.in_library());
        let mut required = vec!["exp", "sub"];
        validation.validate_nbf = true;
        validation.leeway = jwt.leeway.as_secs();
        if !jwt.audiences.is_empty() {
            validation.set_audience(&jwt.audiences);
            required.push("aud");
        }
        if !jwt.issuers.is_empty() {
            validation.set_issuer(&jwt.issuers);
            required.push("iss");
        }
        validation.set_required_spec_claims(&required);
        Ok(Self {
            files,
            keys,
            validation,
            rights_claim: jwt.rights_claim.clone(),
        })
    }

    /// Returns the JWT's client, and the time until which the JWT is accepted: its `exp` plus the leeway.
    pub(super) fn verify(
        &self,
        token: &str,
        clients: &ClientsFile,
    ) -> Result<(Principal, SystemTime), ApiError> {
        if token.len() > MAX_JWT_LENGTH {
            return Err(invalid_credential("the JWT is too long").cause("too long"));
        }
        let claims = self.decode(token)?;
        let client = self.client(&claims, clients)?;
        let seconds = claims.get("exp").and_then(Value::as_f64).unwrap_or_default();
        let expires = Duration::try_from_secs_f64(seconds)
            .ok()
            .and_then(|expires| UNIX_EPOCH.checked_add(expires));
        let expires_at =
            expires.and_then(|expires| expires.checked_add(Duration::from_secs(self.validation.leeway)));
        let not_a_time = || invalid_credential("the exp claim of the JWT is not a time").cause("exp");
        let expires_at = expires_at.ok_or_else(not_a_time)?;
        Ok((client, expires_at))
    }

    fn decode(&self, token: &str) -> Result<JwtClaims, ApiError> {
        for key in &self.keys {
            match jsonwebtoken::decode::<JwtClaims>(token, key, &self.validation) {
                // `crit` names extensions that a verifier must understand.
                Ok(data) if data.header.crit.is_some() => {
                    let detail = "the JWT has a crit header, which the gateway does not support";
                    return Err(invalid_credential(detail).cause("crit"));
                }
                Ok(data) => return Ok(data.claims),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
                Err(error) => return Err(refused(&error)),
            }
        }
        Err(refused(&ErrorKind::InvalidSignature.into()))
    }

    /// Returns the client that the clients file lists for the JWT's subject. If there is none, the client
    /// gets the rights in the JWT's claim, unless the file has a client of that name, which is an error.
    fn client(&self, claims: &JwtClaims, clients: &ClientsFile) -> Result<Principal, ApiError> {
        let subject = claims.get("sub").and_then(Value::as_str).unwrap_or_default();
        if let Some(client) = clients.by_subject(subject) {
            return Ok(client.clone());
        }
        if clients.contains(subject) {
            let cause = "the clients file has a client of this name, but does not list it under subjects";
            let detail = "the subject of the JWT is a client with other credentials";
            return Err(invalid_credential(detail).cause(cause));
        }
        let Some(rights) = claims.get(&self.rights_claim) else {
            let cause = "the JWT has no rights claim, and the clients file does not list its subject";
            return Err(invalid_credential("the client of the JWT has no rights").cause(cause));
        };
        let rights = Rights::deserialize(rights);
        let rights = rights
            .map_err(|error| invalid_credential("the rights claim of the JWT is invalid").cause(error))?;
        Principal::new(subject, rights)
            .map_err(|_| invalid_credential("the subject of the JWT is not a client name").cause("sub"))
    }
}

fn refused(error: &Error) -> ApiError {
    let detail = match error.kind() {
        ErrorKind::ExpiredSignature => "the JWT has expired",
        ErrorKind::ImmatureSignature => "the JWT is not valid yet",
        ErrorKind::InvalidAudience => {
            "the JWT is for another audience: the gateway accepts those in --jwt-audiences"
        }
        ErrorKind::InvalidIssuer => "the JWT has another issuer",
        ErrorKind::MissingRequiredClaim(_) => "the JWT lacks a required claim",
        ErrorKind::InvalidAlgorithm => "the JWT is signed with another algorithm",
        _ => "the credential is neither a known API key, which begins with fgk_, nor a valid JWT",
    };
    let cause = match error.kind() {
        // The messages of these errors contain parts of the JWT, which must not be logged.
        ErrorKind::Json(_) | ErrorKind::Base64(_) | ErrorKind::Utf8(_) => "the JWT cannot be decoded".into(),
        _ => error.to_string(),
    };
    invalid_credential(detail).cause(cause)
}
