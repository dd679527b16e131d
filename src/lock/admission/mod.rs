//! Admission control: limits concurrent acquisitions, so that a burst of them cannot starve renewals.
//!
//! Renewals share the servers with acquisitions. If a thousand acquisitions began at once, each renewal would
//! wait behind them, and each lost lease would bring one more acquisition. So an acquisition sends requests
//! only while it has a *turn*, which is a permit of a semaphore:
//!
//! - Turns are given in the order of arrival. Renewals, releases and writes need none.
//! - A turn lasts for a whole attempt, so that an attempt which has begun also finishes.
//! - A waiter gives its turn up while it waits for a holder, and takes a new one for each poll.
//!
//! An acquisition takes and gives up its turns through its [`Attempt`]. The number of turns adapts to the
//! servers' latency: see [`ConcurrencyLimit`].

mod attempt;
mod concurrency_limit;
mod probe;

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::sleep};

pub use self::attempt::Attempt;
use self::{
    concurrency_limit::{ConcurrencyLimit, Load},
    probe::{PROBE_PAUSE, Probe, Sample},
};
use crate::{database::DatabaseError, error::Error};

/// The lowest `min_limit` of an `Admission`. A database that grants the leases may have a higher one.
pub(crate) const MIN_LIMIT: usize = 8;

/// The detail of [`Error::LockServiceUnavailable`] for an acquisition that got no turn.
pub(crate) const OVERLOADED: &str = "this request waited too long behind other acquisitions, so the lock \
    service or the database may be overloaded. No lease was granted: try again later";

/// The queue of all acquisitions of one [`Locks`](crate::Locks).
pub(crate) struct Admission {
    /// The name of the lock service; `None` if the database grants the leases.
    service: Option<&'static str>,
    /// The minimum concurrency limit. Up to this many concurrent attempts, no probes are sent.
    min_limit: usize,
    probe: Probe,
    /// The turns that are free. Tokio's semaphore is fair.
    free: Semaphore,
    state: Mutex<State>,
}

struct State {
    limit: ConcurrencyLimit,
    /// The number of turns, free or in use. After the limit is lowered, this exceeds it until enough attempts
    /// have finished.
    turns: usize,
    /// The acquisitions that have a turn, or wait for one.
    demand: usize,
    /// Whether [`Admission::regulate`] is running.
    is_regulator_running: bool,
    /// Whether any attempt has finished, which suggests that the connections are already open.
    is_warm: bool,
}

impl Admission {
    pub(crate) fn new(service: Option<&'static str>, min_limit: usize, probe: Probe) -> Arc<Self> {
        Arc::new(Self {
            service,
            min_limit,
            probe,
            free: Semaphore::new(min_limit),
            state: Mutex::new(State {
                limit: ConcurrencyLimit::new(min_limit),
                turns: min_limit,
                demand: 0,
                is_regulator_running: false,
                is_warm: false,
            }),
        })
    }

    /// Returns the number of acquisitions that wait for a turn.
    pub(crate) fn queue_length(&self) -> usize {
        self.load().waiting
    }

    fn load(&self) -> Load {
        let state = self.state.lock();
        let running = state.demand.min(state.turns);
        Load {
            running,
            waiting: state.demand - running,
        }
    }

    fn overloaded(&self) -> Error {
        match self.service {
            Some(service) => Error::LockServiceUnavailable {
                service: service.into(),
                detail: OVERLOADED.into(),
            },
            None => DatabaseError::Overloaded.into(),
        }
    }

    /// Probes the servers and adjusts the limit, for as long as the demand exceeds the lowest limit.
    async fn regulate(&self) {
        let is_warm = self.state.lock().is_warm;
        // Discard the first probe. It includes connecting and logging in, which would inflate the baseline.
        if !is_warm {
            (self.probe)().await;
        }
        while self.state.lock().demand > self.min_limit {
            let running = self.load().running;
            let sample = Sample::take(&self.probe).await;
            let waiting = self.load().waiting;
            tracing::debug!(
                ?sample,
                running,
                waiting,
                "servers probed for the limit of acquisitions"
            );
            self.change_limit(|limit| limit.update(sample, Load { running, waiting }));
            sleep(PROBE_PAUSE).await;
        }
        self.change_limit(ConcurrencyLimit::end_burst);
    }

    fn change_limit(&self, change: impl FnOnce(&mut ConcurrencyLimit)) {
        let mut state = self.state.lock();
        change(&mut state.limit);
        let limit = state.limit.get();
        if limit > state.turns {
            self.free.add_permits(limit - state.turns);
            state.turns = limit;
        } else {
            state.turns -= self.free.forget_permits(state.turns - limit);
        }
    }

    /// Starts the task that adjusts the limit, if it is needed and not running.
    fn start_regulator(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.demand <= self.min_limit || std::mem::replace(&mut state.is_regulator_running, true) {
            return;
        }
        drop(state);
        let regulator = Regulator(self.clone());
        tokio::spawn(async move {
            regulator.0.regulate().await;
            let admission = regulator.0.clone();
            drop(regulator);
            // The demand may have risen again since the last check.
            admission.start_regulator();
        });
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission").finish_non_exhaustive()
    }
}

/// Clears `is_regulator_running` on drop, so also if the runtime shuts down during [`Admission::regulate`].
struct Regulator(Arc<Admission>);

impl Drop for Regulator {
    fn drop(&mut self) {
        self.0.state.lock().is_regulator_running = false;
    }
}

/// A turn, or the position in the queue for one, until it is dropped.
struct Turn {
    admission: Arc<Admission>,
    has_permit: bool,
}

impl Turn {
    async fn wait(admission: &Arc<Admission>) -> Self {
        admission.state.lock().demand += 1;
        let mut turn = Self {
            admission: admission.clone(),
            has_permit: false,
        };
        admission.start_regulator();
        let permit = admission.free.acquire().await;
        permit.expect("the semaphore is never closed").forget();
        turn.has_permit = true;
        turn
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.demand -= 1;
        if self.has_permit {
            state.is_warm = true;
            if state.turns > state.limit.get() {
                state.turns -= 1;
            } else {
                self.admission.free.add_permits(1);
            }
        }
    }
}

#[cfg(test)]
mod tests;
