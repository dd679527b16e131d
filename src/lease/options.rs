//! The options of an acquisition, and their limits.

use std::{ops::RangeInclusive, time::Duration};

use crate::{error::Error, token::Nonce};

/// The TTL of a lease if the caller names none: 30 seconds.
pub const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// The TTLs that a lease can have.
pub(super) const TTL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(24 * 3600);

/// The most bytes of a label.
const MAX_LABEL_LENGTH: usize = 200;

/// Options of an acquisition.
#[derive(Debug, Clone)]
pub struct AcquireOptions {
    /// How long the lease lasts after its last renewal. Defaults to [`DEFAULT_TTL`].
    pub ttl: Duration,
    /// How long to wait while other clients hold the fence. Defaults to zero: try once.
    pub wait: Duration,
    /// Describes the holder to people, in [`LockHolder::label`](crate::LockHolder::label) and in logs. Defaults to an empty text,
    /// for which [`Locks`](crate::Locks) names program, host and process.
    pub label: String,
    /// Identifies the acquisition, so that it can be repeated when its answer was lost. Defaults to a random one.
    pub nonce: Option<Nonce>,
}

impl Default for AcquireOptions {
    fn default() -> Self {
        Self {
            ttl: DEFAULT_TTL,
            wait: Duration::ZERO,
            label: String::new(),
            nonce: None,
        }
    }
}

impl AcquireOptions {
    pub(crate) fn new(ttl: Duration, wait: Duration) -> Self {
        Self {
            ttl,
            wait,
            ..Self::default()
        }
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        if !TTL_RANGE.contains(&self.ttl) {
            let ttl = humantime::format_duration(self.ttl);
            return Err(Error::Option(format!(
                "the TTL must be from 100ms to 24h, not {ttl}"
            )));
        }
        if self.label.len() > MAX_LABEL_LENGTH || self.label.chars().any(char::is_control) {
            return Err(Error::Option(format!(
                "the label must have at most {MAX_LABEL_LENGTH} bytes and no control characters"
            )));
        }
        Ok(())
    }
}
