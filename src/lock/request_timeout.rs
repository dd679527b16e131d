//! How long a request to a lock service may take.

use std::time::Duration;

/// The usual timeout of a request whose caller has chosen none.
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long each request of a call to a lock service may take.
#[derive(Debug, Clone, Copy)]
pub struct RequestTimeout(Option<Duration>);

impl RequestTimeout {
    /// For a caller without a time limit of its own, such as a cleanup in the background.
    pub const DEFAULT: Self = Self(None);

    pub fn new(limit: Duration) -> Self {
        Self(Some(limit))
    }

    /// Returns the caller's limit, or the usual one.
    pub(crate) fn get(self) -> Duration {
        self.unwrap_or(DEFAULT_REQUEST_TIMEOUT)
    }

    /// Returns the caller's limit, for a request that has another default.
    pub(super) fn unwrap_or(self, default: Duration) -> Duration {
        self.0.unwrap_or(default)
    }
}
