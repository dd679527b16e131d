//! The kinds of leases, and which protocol acquires each of them.

use std::{ops::RangeInclusive, time::Duration};

use super::{AcquireOptions, LeaseGrant, Locks, Skip};
use crate::{
    error::Error,
    fence::RunRequest,
    lock::{Attempt, RequestTimeout},
    types::name::FenceName,
};

/// How long a fence can be reserved.
const ONCE_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(365 * 24 * 3600);

/// What an acquisition requests.
#[derive(Debug, Clone, Copy)]
pub enum LeaseKind {
    /// The fence, until the lease ends.
    Plain,
    /// The fence, reserved for this period: see [`AcquireOptions::once`].
    Once(Duration),
    /// The run for a scheduled time: see [`Locks::acquire_once_for`].
    OnceFor(RunRequest),
    /// One of this many slots: see [`Locks::acquire_slot`].
    Slot(u32),
}

impl LeaseKind {
    /// Returns the kind of lease that `acquire_with` requests, and takes the reservation out of the options.
    pub(crate) fn take_from(options: &mut AcquireOptions) -> Self {
        options.once.take().map_or(Self::Plain, Self::Once)
    }

    /// Returns whether the lease is for a job, which is skipped if it is not due, or if the fence is still
    /// taken at the end of its wait.
    pub fn is_job(self) -> bool {
        matches!(self, Self::Once(_) | Self::OnceFor(_))
    }

    /// The kind of request that finds an unanswered one's lease. A plain request returns a job's lease, too,
    /// and neither reserves the fence nor begins a run.
    pub(crate) fn for_undo(self) -> Self {
        if self.is_job() { Self::Plain } else { self }
    }

    pub fn reservation(self) -> Option<Duration> {
        match self {
            Self::Once(period) => Some(period),
            _ => None,
        }
    }

    pub fn slots(self) -> Option<u32> {
        match self {
            Self::Slot(limit) => Some(limit),
            _ => None,
        }
    }
}

/// The caller's parameters for one acquisition.
#[derive(Debug, Clone)]
pub(super) struct AcquireParams {
    pub(super) options: AcquireOptions,
    pub(super) kind: LeaseKind,
}

impl AcquireParams {
    pub(super) fn check(&self) -> Result<(), Error> {
        self.options.check()?;
        if let Some(once) = self.kind.reservation().filter(|once| !ONCE_RANGE.contains(once)) {
            let once = humantime::format_duration(once);
            return Err(Error::Option(format!(
                "the period of once must be from 100ms to 365days, not {once}"
            )));
        }
        Ok(())
    }
}

#[doc(hidden)]
impl Locks {
    /// Acquires a plain lease without automatic renewal.
    ///
    /// [`Locks::acquire_with`] describes the errors, and what a dropped future leaves behind.
    pub async fn acquire_grant(
        &self,
        fence: &FenceName,
        options: AcquireOptions,
    ) -> Result<LeaseGrant, Error> {
        let attempt = Attempt::new(&self.admission, options.wait, RequestTimeout::DEFAULT);
        let kind = LeaseKind::Plain;
        self.acquire_fence(fence, &AcquireParams { options, kind }, &attempt)
            .await
    }

    /// Acquires a lease of any kind without automatic renewal. A job that does not get its lease is skipped.
    /// End a scheduled run with [`Locks::finish`].
    ///
    /// [`Locks::acquire_with`] describes the errors, and what a dropped future leaves behind.
    pub async fn acquire_grant_as(
        &self,
        fence: &FenceName,
        kind: LeaseKind,
        options: AcquireOptions,
        timeout: RequestTimeout,
    ) -> Result<Result<LeaseGrant, Skip>, Error> {
        let attempt = Attempt::new(&self.admission, options.wait, timeout);
        match kind {
            LeaseKind::Plain | LeaseKind::Once(_) => {
                let granted = self
                    .acquire_fence(fence, &AcquireParams { options, kind }, &attempt)
                    .await;
                // The lookup of the reason needs no turn.
                drop(attempt);
                match granted {
                    // The fence is held, even if the reason cannot be read.
                    Err(held @ Error::Held { .. }) if kind.is_job() => {
                        self.read_skip_reason(fence).await.map(Err).or(Err(held))
                    }
                    granted => granted.map(Ok),
                }
            }
            LeaseKind::OnceFor(run) => self.acquire_run(fence, run, options, &attempt).await,
            LeaseKind::Slot(limit) => self
                .acquire_free_slot(fence, limit, options, &attempt)
                .await
                .map(Ok),
        }
    }
}
