//! The options of an acquisition, and their limits.

use std::{ops::RangeInclusive, time::Duration};

use crate::{error::Error, types::token::Nonce};

/// The default TTL of a lease: 30 seconds.
pub const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// The TTLs that a lease can have.
pub(super) const TTL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(24 * 3600);

/// The maximum length of a label, in bytes.
const MAX_LABEL_LENGTH: usize = 200;

/// The options of [`Locks::acquire_with`](crate::Locks::acquire_with), and of the other methods that acquire
/// a lease.
#[derive(Debug, Clone)]
pub struct AcquireOptions {
    /// How long the lease lasts after its last renewal, from 100 milliseconds to 24 hours. Defaults to
    /// [`DEFAULT_TTL`].
    pub ttl: Duration,
    /// How long to wait while other clients hold the fence. Defaults to zero, which means a single attempt.
    pub wait: Duration,
    /// A description of the holder, which appears in [`LockHolder::label`](crate::LockHolder::label) and in
    /// logs. It can have up to 200 bytes, and no control characters. If it is empty, which is the default,
    /// [`Locks`](crate::Locks) uses the program's name, the host and the process id.
    pub label: String,
    /// Identifies the acquisition. If its response is lost, a retry with the same nonce gets the same lease.
    /// With `None`, which is the default, fencegate chooses a random nonce.
    pub nonce: Option<Nonce>,
    /// Reserves the fence for this period, from 100 milliseconds to 365 days, for a job that several machines
    /// start and only one must run. Only `acquire_with` accepts it. Defaults to `None`.
    ///
    /// The period counts from the acquisition. It outlasts the release, a failure of the job, and a crash of
    /// this machine. Until it ends, other clients get [`Error::Held`].
    /// [`Locks::force_release`](crate::Locks::force_release) ends it early.
    ///
    /// To retry after a temporary error, use the same [`nonce`](Self::nonce) in every attempt. Otherwise your
    /// own earlier request, whose response was lost, may have reserved the fence against you.
    pub once: Option<Duration>,
}

impl Default for AcquireOptions {
    fn default() -> Self {
        Self {
            ttl: DEFAULT_TTL,
            wait: Duration::ZERO,
            label: String::new(),
            nonce: None,
            once: None,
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

    /// Fails if the options still have a reservation, which only `acquire_with` takes out of them.
    pub(crate) fn reject_once(&self) -> Result<(), Error> {
        match self.once {
            Some(_) => Err(Error::Option(
                "the option once must be used with acquire_with".into(),
            )),
            None => Ok(()),
        }
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        self.reject_once()?;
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
