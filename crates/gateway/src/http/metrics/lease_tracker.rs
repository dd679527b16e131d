//! The leases that pass through this gateway: how many there are, and how long each is held.

use std::collections::HashMap;

use fencegate::{FenceName, internal::runtime::clock::Moment};
use metrics::Histogram;
use parking_lot::Mutex;

const MAX_TRACKED_LEASES: usize = 100_000;

/// Tracks leases until they end or their deadline passes. Another gateway may have renewed a lease meanwhile.
pub(in crate::http) struct LeaseTracker {
    hold_seconds: Histogram,
    leases: Mutex<HashMap<FenceName, TrackedLease>>,
}

struct TrackedLease {
    /// Number of its token.
    number: i64,
    /// `None` if tracking began with a renewal, for example because another gateway acquired it.
    acquired_at: Option<Moment>,
    deadline: Moment,
}

impl LeaseTracker {
    pub(super) fn new(hold_seconds: Histogram) -> Self {
        Self {
            hold_seconds,
            leases: Mutex::default(),
        }
    }

    /// A repeated acquisition counts from the first one.
    pub(in crate::http) fn acquired(&self, fence: &FenceName, number: i64, deadline: Moment) {
        self.extend(fence, number, Some(Moment::now()), deadline);
    }

    pub(in crate::http) fn renewed(&self, fence: &FenceName, number: i64, deadline: Moment) {
        self.extend(fence, number, None, deadline);
    }

    fn extend(&self, fence: &FenceName, number: i64, acquired_at: Option<Moment>, deadline: Moment) {
        let mut leases = self.leases.lock();
        if let Some(lease) = leases.get_mut(fence).filter(|lease| lease.number == number) {
            lease.deadline = deadline;
        } else if leases.len() < MAX_TRACKED_LEASES || leases.contains_key(fence) {
            leases.insert(
                fence.clone(),
                TrackedLease {
                    number,
                    acquired_at,
                    deadline,
                },
            );
        }
    }

    /// Removes a lease that was released.
    pub(in crate::http) fn released(&self, fence: &FenceName, number: i64) {
        if let Some(acquired_at) = self.lost(fence, number) {
            self.hold_seconds.record(acquired_at.elapsed());
        }
    }

    /// Removes a lease that was lost. Returns when it was acquired.
    pub(in crate::http) fn lost(&self, fence: &FenceName, number: i64) -> Option<Moment> {
        let mut leases = self.leases.lock();
        leases.get(fence).filter(|lease| lease.number == number)?;
        leases.remove(fence)?.acquired_at
    }

    /// Removes the lease of a fence.
    pub(in crate::http) fn force_released(&self, fence: &FenceName) {
        self.leases.lock().remove(fence);
    }

    pub(super) fn count(&self) -> usize {
        self.leases
            .lock()
            .values()
            .filter(|lease| !lease.deadline.has_passed())
            .count()
    }

    pub(super) fn remove_expired(&self) {
        let mut leases = self.leases.lock();
        leases.retain(|_, lease| !lease.deadline.has_passed());
        if leases.capacity() > 4 * leases.len() + 1024 {
            leases.shrink_to_fit();
        }
    }
}
