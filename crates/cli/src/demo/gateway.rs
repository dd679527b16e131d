//! The gateway of the demo: that of `fencegate serve`, on a free port of this process.

use std::{net::Ipv4Addr, path::Path, sync::Arc, time::Duration};

use fencegate::{
    Locks,
    client::{Client, ClientError},
};
use fencegate_gateway::{
    http::{
        self as gateway, Config,
        auth::{ApiKey, Authentication, Credentials},
    },
    store::Store,
};
use serde::{Deserialize, Serialize};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;

/// Longer than any fence has been idle: a database that the user names must not lose fences to the demo.
const FENCE_KEEP: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// All that a writer knows of the servers.
#[derive(Clone, Serialize, Deserialize)]
pub struct GatewayAccess {
    pub url: String,
    pub api_key: String,
}

impl GatewayAccess {
    pub fn client(&self) -> Result<Client, ClientError> {
        Client::builder(&self.url).bearer_token(&self.api_key).build()
    }
}

pub struct DemoGateway {
    pub access: GatewayAccess,
    shutdown: CancellationToken,
    server: JoinHandle<anyhow::Result<()>>,
}

impl DemoGateway {
    /// Starts the gateway, and writes its clients file into `folder`. It demands an API key, so that other
    /// users of the machine do not reach the database through it.
    pub async fn start(locks: Locks, store: Arc<dyn Store>, folder: &Path) -> anyhow::Result<Self> {
        let (key, clients) = (ApiKey::generate()?, folder.join("clients.toml"));
        let rights = r#"{ "demo:*" = ["lease", "write", "read", "admin"] }"#;
        let entry = format!(
            "[clients.demo]\nkeys = [\"{}\"]\nrights = {rights}\n",
            key.hashed()
        );
        std::fs::write(&clients, entry)?;
        let mut credentials = Credentials::default();
        credentials.clients = Some(clients);
        let mut config = Config::default();
        config.authentication = Some(Authentication::load(credentials)?);
        config.fence_keep = FENCE_KEEP;

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let access = GatewayAccess {
            url: format!("http://{}", listener.local_addr()?),
            api_key: key.expose().to_owned(),
        };
        let shutdown = CancellationToken::new();
        let stopped = shutdown.clone().cancelled_owned();
        let server = async { Ok(gateway::serve(listener, stopped, locks, store, config).await?) };
        Ok(Self {
            access,
            shutdown,
            server: tokio::spawn(server),
        })
    }

    /// Stops the gateway, which first stores the refusals that it has seen.
    pub async fn stop(self) -> anyhow::Result<()> {
        self.shutdown.cancel();
        self.server.await?
    }
}
