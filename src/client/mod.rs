//! A typed client of the gateway, for applications that do not connect to the database themselves.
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
//! # Errors
//!
//! Each method documents its own errors. In addition, any request can fail with these common errors:
//!
//! - [`ClientError::Unreachable`] if the client cannot connect to a gateway.
//! - [`ClientError::NoAnswer`] if the connection breaks, or the request times out. The timeout is 30 seconds,
//!   plus the wait of an acquisition.
//! - [`ClientError::Problem`] if the gateway rejects the request, or cannot serve it. For example,
//!   [`ProblemDetails::name`] is `unauthenticated` for invalid credentials, `forbidden` for a missing right,
//!   and `store-unavailable` or `lock-service-unavailable` while a server is down.
//! - [`ClientError::Credentials`] if the client cannot get its bearer token.
//! - [`ClientError::Request`] if an argument cannot be sent.
//! - [`ClientError::Unexpected`] if the client cannot parse the response, or if it is a redirect.
//!
//! # Cancel safety
//!
//! Dropping a future abandons its request and its retries. A read leaves nothing behind. A write that has
//! reached the gateway goes on without the client, so it may still commit. If you may need to repeat such a
//! write, give it an [idempotency key](WriteOptions::idempotency_key).
//!
//! # Retries
//!
//! The client retries a request if the response was lost, if a proxy responded in place of the gateway, or if
//! the error is temporary. It does so for [`ClientBuilder::retry_timeout`], or longer until it has tried each
//! gateway. It retries only idempotent requests:
//!
//! - reads of records, rows, fences, the history and rejections, and checks of a token;
//! - acquisitions, which have a nonce, so that a retry returns the lease that was already granted;
//! - renewals and releases, which name a token;
//! - writes with an idempotency key.
//!
//! The client does not retry a write without a key. Nor does it retry a forced release, because a second one
//! could end the next holder's lease.
//!
//! When a renewal finds a gateway silent and another one responds, the requests that the client may retry
//! move to that one at once.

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
mod rejections;
mod renewal_pools;
mod request;
mod row_list;
mod rows;
mod share;
mod timed_body;
mod transaction_request;

pub use self::transaction_request::TransactionRequest;
pub use crate::api::bodies::{
    DependencyHealth, FailedLine, FenceInfo, FenceStatus, GatewayHealth, HistoryEntry, HolderInfo,
    OperationResult, ProblemDetails, RecordEntry, RejectionInfo, ScheduledTimeInfo, ServerHealth,
};
pub use crate::api::store_types::{Condition, Record, RowKey, Value, Version, WrittenRows};
pub use builder::ClientBuilder;
pub use error::ClientError;
pub use request::WriteOptions;
pub use row_list::{RowFilter, RowList};
pub use rows::{ReturningClient, Row, TableClient};

use std::{fmt, sync::Arc, time::Duration};

use gateways::Gateways;
use renewal_pools::RenewalPools;

/// A client of one or several gateways. Clones share their connections.
///
/// The [module's documentation](crate::client) has an example, and explains errors and retries.
#[derive(Clone)]
pub struct Client {
    http: reqwest::Client,
    renewal_pools: Arc<RenewalPools>,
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
    /// Returns a client without credentials. It does not connect until its first request.
    ///
    /// `url` is a URL such as `http://127.0.0.1:7411`. It may list several gateways, separated by commas. The
    /// client uses one of them until it fails, and then switches to the next.
    ///
    /// # Errors
    /// Returns [`ClientError::Url`] if a URL is not an `http` or `https` URL, or if it contains a user, a
    /// password, a query or a fragment.
    pub fn new(url: &str) -> Result<Self, ClientError> {
        Self::builder(url).build()
    }

    /// Returns a builder for a client with credentials, certificates or another retry timeout.
    pub fn builder(url: &str) -> ClientBuilder {
        ClientBuilder::new(url)
    }

    /// Returns the URL of the gateway in use. It contains no credentials.
    pub fn url(&self) -> &str {
        self.gateways.current()
    }

    /// Returns whether all gateways have a loopback address or the name `localhost`, so that requests stay on
    /// this machine.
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
