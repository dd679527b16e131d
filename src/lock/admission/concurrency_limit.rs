//! An adaptive concurrency limit: how many attempts may run at a time.
//!
//! As in TCP Vegas, the signal is the *queueing delay*: how much longer a probe takes than the fastest one,
//! the *baseline*. A distant server responds late however many attempts run, so it has no queueing delay, and
//! the limit grows. If the responses slow down as more attempts run, the limit settles where the delay is
//! about a tenth of a second.
//!
//! The duration of attempts would be no such signal, because a takeover also waits for the last holder's
//! transactions.

use std::time::Duration;

/// The queueing delay to aim at. A quarter of the baseline is added, because slow responses vary more.
const TARGET_DELAY: Duration = Duration::from_millis(100);

/// A slower response counts as overload, whoever has caused it. Otherwise two processes could take each
/// other's load for distance, and raise their limits in turn.
const MAX_BASELINE: Duration = Duration::from_millis(1500);

/// Above this baseline, a server counts as distant.
const NEAR: Duration = Duration::from_millis(100);

/// The factors by which one probe can change the limit.
const MIN_FACTOR: f64 = 0.5;
const CAUTIOUS_FACTOR: f64 = 1.5;
const MAX_FACTOR_IF_NEAR: f64 = 2.0;
const MAX_FACTOR: f64 = 8.0;

/// The attempts that have a turn, and those that wait for one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) running: usize,
    pub(super) waiting: usize,
}

/// The limit during one crowd. The next one measures its own baseline, because the server may have moved.
#[derive(Debug)]
pub(super) struct ConcurrencyLimit {
    min: usize,
    limit: usize,
    baseline: Option<Duration>,
    last_factor: f64,
    has_exceeded_target: bool,
}

impl ConcurrencyLimit {
    pub(super) fn new(min: usize, limit: usize) -> Self {
        Self {
            min,
            limit,
            baseline: None,
            last_factor: MAX_FACTOR_IF_NEAR,
            has_exceeded_target: false,
        }
    }

    /// Takes the duration of a probe under this load, and returns the new limit.
    pub(super) fn update(&mut self, probe: Duration, load: Load) -> usize {
        let expected = match self.baseline {
            Some(baseline) if load.running > self.min => baseline,
            // A delay that remains with so few attempts is not theirs. The server may have become slow.
            _ => probe.min(MAX_BASELINE),
        };
        let baseline = expected.min(probe);
        self.baseline = Some(baseline);
        // A much faster probe lowers the limit, too: the limit has grown on a baseline that was only a stall.
        let deviation = probe.abs_diff(expected);
        let target = TARGET_DELAY + baseline / 4;
        let factor = target.div_duration_f64(deviation);
        self.last_factor = factor.clamp(MIN_FACTOR, self.max_factor(baseline));
        if self.last_factor < 1.0 {
            self.has_exceeded_target |= probe > expected;
            self.limit = scale(self.limit.min(load.running), self.last_factor).max(self.min);
        } else if load.waiting > 0 {
            self.limit = scale(self.limit, self.last_factor);
        }
        self.limit
    }

    /// Returns the limit with which the next crowd begins. A near server gets back to this limit within a
    /// moment, and may have less capacity by then.
    pub(super) fn for_next_crowd(&self) -> usize {
        match self.baseline {
            Some(baseline) if baseline <= NEAR => self.min,
            _ => self.limit,
        }
    }

    /// Each step costs a round trip, so the steps are larger for a distant server. They get there gradually,
    /// because a small step that has caused no delay proves little.
    fn max_factor(&self, baseline: Duration) -> f64 {
        if self.has_exceeded_target {
            return CAUTIOUS_FACTOR;
        }
        let distance = baseline.div_duration_f64(NEAR).max(1.0);
        let gradual = self.last_factor.powi(2).clamp(CAUTIOUS_FACTOR, MAX_FACTOR);
        gradual.min(MAX_FACTOR_IF_NEAR * distance)
    }
}

fn scale(limit: usize, factor: f64) -> usize {
    (limit as f64 * factor) as usize
}
