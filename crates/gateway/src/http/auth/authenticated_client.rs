//! The client of a request, and when it has to authenticate again. Streams of events end then.

use std::time::{Duration, SystemTime};

use tokio_util::sync::CancellationToken;

use super::{Principal, Rights};

/// The clock may be set meanwhile, so no sleep is longer than this.
const MAX_SLEEP: Duration = Duration::from_secs(60);

/// A client with a verified credential, or an anonymous one.
#[derive(Clone)]
pub(in crate::http) struct AuthenticatedClient {
    pub(in crate::http) client: Principal,
    /// When a JWT expires, or a certificate leaves the cache. `None` for an API key or an anonymous client.
    pub(super) expires_at: Option<SystemTime>,
    /// Cancelled when the gateway reloads its clients or its JWT keys.
    pub(super) reloaded: CancellationToken,
}

impl AuthenticatedClient {
    /// A client without a credential.
    pub(in crate::http) fn anonymous(rights: Rights) -> Self {
        Self {
            client: Principal::anonymous(rights),
            expires_at: None,
            reloaded: CancellationToken::new(),
        }
    }

    pub(super) fn is_expired(&self) -> bool {
        self.expires_at
            .is_some_and(|expires_at| expires_at <= SystemTime::now())
    }

    /// Waits until the client has to authenticate again.
    pub(in crate::http) async fn expired(self) {
        let expired = async {
            while let Some(expires_at) = self.expires_at {
                let Ok(remaining) = expires_at.duration_since(SystemTime::now()) else {
                    return;
                };
                tokio::time::sleep(remaining.min(MAX_SLEEP)).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = self.reloaded.cancelled() => {}
            () = expired => {}
        }
    }
}
