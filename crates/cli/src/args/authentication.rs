//! Authentication and TLS of the gateway.

use std::{path::PathBuf, time::Duration};

use anyhow::{bail, ensure};
use clap::Args;
use fencegate_gateway::http::{
    Config,
    auth::{Authentication, Credentials, Jwt, JwtAlgorithm},
    tls::{Tls, TlsFiles},
};

use crate::values;

#[derive(Args)]
#[command(next_help_heading = "Authentication and TLS")]
pub struct AuthenticationArgs {
    /// Clients file: API keys, certificate names, JWT subjects, and the rights of each client
    #[arg(long, value_name = "FILE", env)]
    clients: Option<PathBuf>,
    /// Signature algorithm of JWTs: HS256, RS256, ES256 or EdDSA
    #[arg(long, value_name = "ALGORITHM", env, value_parser = jwt_algorithm,
          hide_short_help = true)]
    jwt_algorithm: Option<JwtAlgorithm>,
    /// Files with the public keys that verify JWTs, in PEM or as a JWKS, or with the secret for HS256
    #[arg(
        long,
        value_name = "FILE,...",
        env,
        value_delimiter = ',',
        hide_short_help = true
    )]
    jwt_keys: Vec<PathBuf>,
    /// Accepted audiences of JWTs
    #[arg(long, value_name = "NAME,...", env, value_delimiter = ',', value_parser = values::unquoted,
          hide_short_help = true)]
    jwt_audiences: Vec<String>,
    /// Accepted issuers of JWTs
    #[arg(long, value_name = "NAME,...", env, value_delimiter = ',', value_parser = values::unquoted,
          hide_short_help = true)]
    jwt_issuers: Vec<String>,
    /// The claim of a JWT that contains the client's rights
    #[arg(
        long,
        value_name = "NAME",
        env,
        default_value = "fencegate",
        hide_short_help = true
    )]
    jwt_rights_claim: String,
    /// Tolerated clock skew between the gateway and the JWT issuer
    #[arg(long, value_name = "DURATION", env, default_value = "30s",
          value_parser = values::duration, hide_short_help = true)]
    jwt_leeway: Duration,
    /// The gateway's certificate chain, in PEM
    #[arg(long, value_name = "FILE", env)]
    tls_certificate: Option<PathBuf>,
    /// The private key of the gateway's certificate, in PEM
    #[arg(long, value_name = "FILE", env)]
    tls_key: Option<PathBuf>,
    /// Certificates of the authorities that sign client certificates, in PEM
    #[arg(long, value_name = "FILE", env, hide_short_help = true)]
    tls_client_ca: Option<PathBuf>,
    /// Require a client certificate on every connection, even if the client has an API key or a JWT
    #[arg(long, env, hide_short_help = true)]
    tls_require_client_certificate: bool,
    #[arg(long, env, hide_short_help = true, help = Config::help("allow_plaintext"))]
    allow_plaintext: bool,
    #[arg(long, env, hide_short_help = true, help = Config::help("allow_unauthenticated"))]
    allow_unauthenticated: bool,
    #[arg(long, env, hide_short_help = true, help = Config::help("open_metrics"))]
    open_metrics: bool,
    #[arg(long, env, hide_short_help = true, help = Config::help("allow_force_release"))]
    allow_force_release: bool,
}

impl AuthenticationArgs {
    /// Loads the files and applies the settings.
    pub fn apply(&self, config: &mut Config) -> anyhow::Result<()> {
        config.allow_plaintext = self.allow_plaintext;
        config.allow_unauthenticated = self.allow_unauthenticated;
        config.allow_force_release = self.allow_force_release;
        config.open_metrics = self.open_metrics;
        let mut credentials = Credentials::default();
        credentials.clients.clone_from(&self.clients);
        credentials.jwt = self.jwt()?;
        let tls_files = self.tls_files()?;
        if credentials.clients.is_some() || credentials.jwt.is_some() {
            config.authentication = Some(Authentication::load(credentials)?);
        }
        config.tls = tls_files.map(Tls::load).transpose()?;
        Ok(())
    }

    /// Removes the settings whose files cannot be read, and returns the error for each file. The other
    /// settings can then be checked as if those files were valid.
    pub fn remove_unreadable_files(&mut self) -> Vec<String> {
        let mut errors = Vec::new();
        // Settings that contradict each other are wrong on every machine.
        if self.jwt().is_err() || self.tls_files().is_err() {
            return errors;
        }
        let mut is_unreadable =
            |path: &mut PathBuf| values::read_error(path).map(|error| errors.push(error)).is_some();
        if self.clients.take_if(&mut is_unreadable).is_some() {
            self.allow_unauthenticated = true;
        }
        if self.jwt_keys.extract_if(.., &mut is_unreadable).count() > 0 && self.jwt_keys.is_empty() {
            self.jwt_algorithm = None;
            self.allow_unauthenticated = true;
        }
        let identity =
            [&mut self.tls_certificate, &mut self.tls_key].map(|file| file.take_if(&mut is_unreadable));
        self.tls_client_ca.take_if(&mut is_unreadable);
        if identity.iter().any(Option::is_some) {
            self.tls_certificate = None;
            self.tls_key = None;
            self.tls_client_ca = None;
            self.allow_plaintext = true;
        }
        self.tls_require_client_certificate &= self.tls_client_ca.is_some();
        errors
    }

    fn jwt(&self) -> anyhow::Result<Option<Jwt>> {
        let Some(algorithm) = self.jwt_algorithm else {
            ensure!(
                self.jwt_keys.is_empty(),
                "jwt_keys needs jwt_algorithm: set it to the algorithm of the keys"
            );
            return Ok(None);
        };
        let mut jwt = Jwt::new(algorithm, self.jwt_keys.clone());
        jwt.audiences.clone_from(&self.jwt_audiences);
        jwt.issuers.clone_from(&self.jwt_issuers);
        jwt.rights_claim.clone_from(&self.jwt_rights_claim);
        jwt.leeway = self.jwt_leeway;
        Ok(Some(jwt))
    }

    fn tls_files(&self) -> anyhow::Result<Option<TlsFiles>> {
        let has_client_settings = self.tls_client_ca.is_some() || self.tls_require_client_certificate;
        match (&self.tls_certificate, &self.tls_key) {
            (Some(_), Some(_)) if self.tls_require_client_certificate && self.tls_client_ca.is_none() => {
                bail!("tls_require_client_certificate needs tls_client_ca")
            }
            (Some(certificate), Some(key)) => {
                let mut files = TlsFiles::new(certificate, key);
                files.client_ca.clone_from(&self.tls_client_ca);
                files.require_client_certificate = self.tls_require_client_certificate;
                Ok(Some(files))
            }
            (None, None) if has_client_settings => {
                bail!("client certificates need TLS: set tls_certificate and tls_key")
            }
            (None, None) => Ok(None),
            _ => bail!("tls_certificate and tls_key are needed together"),
        }
    }
}

fn jwt_algorithm(text: &str) -> Result<JwtAlgorithm, String> {
    let found = JwtAlgorithm::ALL
        .into_iter()
        .find(|algorithm| algorithm.as_str() == text);
    found.ok_or_else(|| {
        format!(
            "it must be {}",
            JwtAlgorithm::ALL.map(JwtAlgorithm::as_str).join(", ")
        )
    })
}
