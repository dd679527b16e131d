//! The gateway that a command connects to, and the credentials for it.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use clap::Args;
use fencegate::{client::Client, internal::text};

use super::servers::non_empty;
use crate::settings::read_text_variable;

/// Shorter than the client's default, because a person is waiting.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args)]
#[command(next_help_heading = "Gateway")]
pub struct GatewayArgs {
    /// Gateway to use instead of the servers: http://127.0.0.1:7411. Separate several by commas
    #[arg(long, value_name = "URL", env)]
    gateway: Option<String>,
    /// File with the API key or JWT; FENCEGATE_API_KEY contains the key itself
    #[arg(long, value_name = "FILE", env, hide_short_help = true)]
    api_key_file: Option<PathBuf>,
    /// PEM file with the authorities that sign the gateway's certificate [default: those of the system]
    #[arg(long, value_name = "FILE", env, hide_short_help = true)]
    ca: Option<PathBuf>,
    /// PEM file with the client certificate
    #[arg(long, value_name = "FILE", env, hide_short_help = true)]
    client_cert: Option<PathBuf>,
    /// PEM file with the private key of the client certificate
    #[arg(long, value_name = "FILE", env, hide_short_help = true)]
    client_key: Option<PathBuf>,
}

impl GatewayArgs {
    /// Returns a client of the gateway, if one is given.
    pub fn client(&self) -> anyhow::Result<Option<Client>> {
        let Some(url) = non_empty(self.gateway.clone()) else {
            return Ok(None);
        };
        let mut client = Client::builder(&url).retry_timeout(RETRY_TIMEOUT);
        if let Some(file) = &self.api_key_file {
            client = client.bearer_token_file(file);
        } else if let Some(key) = read_text_variable("FENCEGATE_API_KEY") {
            client = client.bearer_token(key);
        }
        if let Some(file) = &self.ca {
            client = client.root_certificates(read(file)?);
        }
        match (&self.client_cert, &self.client_key) {
            (Some(certificate), Some(key)) => {
                client = client.client_certificate(format!("{}\n{}", read(certificate)?, read(key)?));
            }
            (None, None) => {}
            _ => crate::usage_error("--client-cert and --client-key are needed together"),
        }
        Ok(Some(client.build()?))
    }
}

fn read(file: &Path) -> anyhow::Result<String> {
    text::read_file(file).with_context(|| format!("reading {}", file.display()))
}
