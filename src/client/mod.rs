//! Typed client of the gateway.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//!
//! let client = fencegate::client::Client::new("http://127.0.0.1:7411")?;
//! let lease = client.acquire("invoices:2026-11", Duration::from_secs(10)).await?; // renews itself
//! let version = lease.put(&"42".parse()?, b"paid".to_vec(), "text/plain", Default::default()).await?;
//! println!("stored as version {version}");
//! lease.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Retries
//!
//! The client repeats a request if the answer was lost, a proxy answered in place of the gateway, or the error is temporary, for up to
//! [`ClientBuilder::retry_timeout`]. It repeats only requests that have the same effect once or twice:
//!
//! - reads: records, rows, fences, history, rejections, checks;
//! - acquisitions, which have a nonce, so that a repeated one returns the lease that was granted;
//! - renewals and releases, which name a token;
//! - writes with an idempotency key.
//!
//! It sends a write without a key once, and a forced release too: a repeated one would end the next holder's
//! lease.
//!
//! # Redirects
//!
//! With ZooKeeper, gateways up to version 0.1.4 redirect a renewal to the gateway that granted the lease. The
//! client follows these redirects with the token and the credentials, but never from https to http. It
//! follows no others.

mod bearer_token;
mod builder;
mod error;
mod fences;
mod functions;
mod gateways;
mod health;
mod history;
mod lease;
mod pagination;
#[doc(hidden)]
pub mod path;
mod records;
#[doc(hidden)]
pub mod redirect;
mod rejections;
mod request;
mod row_list;
mod rows;
mod transaction_request;

pub use self::transaction_request::TransactionRequest;
pub use crate::http_api::{
    DependencyHealth, FailedLine, FenceInfo, FenceStatus, GatewayHealth, HistoryEntry, HolderInfo,
    OperationResult, ProblemDetails, RecordEntry, RejectionInfo, ScheduledTimeInfo, ServerHealth,
};
pub use crate::store::{Condition, Record, RowKey, Value, Version, WrittenRows};
pub use builder::ClientBuilder;
pub use error::ClientError;
pub use request::WriteOptions;
pub use row_list::{RowFilter, RowList};
pub use rows::{ReturningClient, Row, TableClient};

use std::{fmt, sync::Arc, time::Duration};

use gateways::Gateways;

/// Client of one or several gateways. Clones share their connections.
#[derive(Clone)]
pub struct Client {
    http: reqwest::Client,
    gateways: Arc<Gateways>,
    retry_timeout: Duration,
    bearer_token: Option<bearer_token::BearerToken>,
}

/// Hides the credentials, including those of proxies.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("gateways", &self.gateways.urls())
            .field("retry_timeout", &self.retry_timeout)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a client without credentials. Does not connect yet.
    ///
    /// `url` may list several gateways, separated by commas. The client switches to the next one after a
    /// failure.
    ///
    /// # Errors
    /// [`ClientError::Url`] if the URL is not that of a gateway, such as `http://127.0.0.1:7411`.
    pub fn new(url: &str) -> Result<Self, ClientError> {
        Self::builder(url).build()
    }

    /// Returns a builder for a client with credentials, certificates or another retry timeout.
    pub fn builder(url: &str) -> ClientBuilder {
        ClientBuilder::new(url)
    }

    /// URL of the gateway in use, without credentials.
    pub fn url(&self) -> &str {
        self.gateways.current()
    }

    /// Returns whether requests stay on this machine.
    pub fn is_loopback(&self) -> bool {
        self.gateways.proxies.is_none()
    }

    /// Returns a client for each of the gateways.
    #[doc(hidden)]
    pub fn each_gateway(&self) -> Vec<Self> {
        let client = |url: &String| {
            let gateways = Arc::new(Gateways::parse(url).ok()?);
            Some(Self {
                gateways,
                ..self.clone()
            })
        };
        self.gateways.urls().iter().filter_map(client).collect()
    }
}
