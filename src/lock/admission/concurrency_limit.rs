//! An adaptive concurrency limit: how many attempts may run at a time.
//!
//! The *baseline* is the duration of a probe at the minimum limit. This process cannot reduce that delay by
//! sending less, so it counts as network latency, not as queueing. Each later probe is compared with the
//! baseline:
//!
//! | probes | conclusion | limit |
//! | --- | --- | --- |
//! | one is near the baseline | the servers have no queue | grows |
//! | one is slower or faster | it may be jitter | stays |
//! | all of a window are slower | the servers are overloaded | falls |
//! | all of a window are faster | the limit has grown on a wrong baseline | falls, and so does the baseline |
//!
//! The duration of the attempts themselves would not show an overload, because a takeover also waits for the
//! last holder's transactions.
//!
//! A process has to learn that a server is only distant, so its first burst of some hundred acquisitions
//! takes about four round trips longer than later ones. Responses that take over three seconds always count
//! as overload.

use std::time::Duration;

use super::probe::{PROBE_PAUSE, Sample};

/// The queueing delay to aim at. A quarter of the baseline is added, because slow responses vary more.
const TARGET_DELAY: Duration = Duration::from_millis(100);

/// How long probes must deviate from the baseline before the limit falls. Twice the baseline is added, so
/// that a window has several probes.
const WINDOW: Duration = Duration::from_secs(1);

/// If no probe is faster than this, a server counts as distant.
const MAX_NEAR_LATENCY: Duration = Duration::from_millis(200);

/// A baseline that rises above this needs confirmation, because the delay may be queueing that other
/// processes cause. If each process took that for network latency, they would all keep raising their limits.
const MAX_PLAUSIBLE_LATENCY: Duration = Duration::from_secs(1);

/// The number of probes at the minimum limit that confirm a baseline above [`MAX_PLAUSIBLE_LATENCY`].
const PROBES_TO_CONFIRM: u32 = 5;

/// Bounds the queue that many processes can build together. At a longer delay, an attempt of several round
/// trips would hardly finish in time anyway.
const MAX_BASELINE: Duration = Duration::from_millis(2500);

/// The bounds of the factor by which one probe can change the limit.
const MIN_FACTOR: f64 = 0.5;
const CAUTIOUS_FACTOR: f64 = 1.5;
const MAX_FACTOR_IF_NEAR: f64 = 2.0;
const MAX_FACTOR: f64 = 4.0;

/// The attempts that have a turn, and those that wait for one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) running: usize,
    pub(super) waiting: usize,
}

/// The limit, and what the probes have shown.
#[derive(Debug)]
pub(super) struct ConcurrencyLimit {
    min: usize,
    limit: usize,
    baseline: Option<Duration>,
    /// The longest baseline that needs no confirmation.
    trusted_baseline: Duration,
    /// The probes in a row that were above `trusted_baseline` at the lowest limit.
    confirmations: u32,
    fastest: Duration,
    window: Window,
    last_factor: f64,
    has_deviated: bool,
    was_overloaded: bool,
}

/// The latest consecutive probes that deviate from the baseline in the same direction.
#[derive(Debug, Default)]
struct Window {
    is_slower: bool,
    length: Duration,
    slowest: Duration,
}

impl ConcurrencyLimit {
    pub(super) fn new(min: usize) -> Self {
        Self {
            min,
            limit: min,
            baseline: None,
            trusted_baseline: MAX_BASELINE,
            confirmations: 0,
            fastest: Duration::MAX,
            window: Window::default(),
            last_factor: MAX_FACTOR_IF_NEAR,
            has_deviated: false,
            was_overloaded: false,
        }
    }

    pub(super) fn get(&self) -> usize {
        self.limit
    }

    /// Adjusts the limit after a probe that ran under `load`.
    pub(super) fn update(&mut self, sample: Sample, load: Load) {
        self.fastest = self.fastest.min(sample.response_time);
        let baseline = match self.baseline {
            Some(baseline) if load.running > self.min => self.refine_baseline(baseline, sample, load),
            _ => self.measure_baseline(sample.response_time.min(MAX_BASELINE)),
        };
        let target = TARGET_DELAY + baseline / 4;
        let factor = target.div_duration_f64(sample.duration.abs_diff(baseline));
        self.last_factor = factor.clamp(MIN_FACTOR, self.max_factor());
        if factor >= 1.0 {
            // Batches make a queue come in waves, so one probe does not prove that an overload is over.
            let was_slower = std::mem::take(&mut self.window).is_slower;
            let is_recovering = self.was_overloaded && (was_slower || load.running > self.limit);
            if load.waiting > 0 && !is_recovering {
                // Grow from the number of running attempts, because the probe has tested only that load. Cap
                // the growth by the demand, or the next larger burst would start with an untested limit.
                let grown = scale(load.running, self.last_factor).min(2 * (self.limit + load.waiting));
                self.limit = self.limit.max(grown);
            }
            return;
        }
        self.has_deviated = true;
        self.window.add(sample, baseline);
        if self.window.length < WINDOW + 2 * baseline {
            return;
        }
        self.limit = scale(self.limit.min(load.running), self.last_factor).max(self.min);
        if self.window.is_slower {
            self.was_overloaded = true;
            // The delay depends on the load, so a very long baseline was queueing, not network latency.
            self.set_baseline(baseline.min(MAX_PLAUSIBLE_LATENCY));
        } else {
            self.set_baseline(self.window.slowest);
            self.window = Window::default();
        }
    }

    /// Resets the limit and the baseline after a burst of acquisitions, because the server may have less
    /// capacity at the next one. Both are kept for a distant server with steady latency, whose limit would
    /// take long to grow again.
    pub(super) fn end_burst(&mut self) {
        if self.limit == self.min || self.fastest <= MAX_NEAR_LATENCY || self.has_deviated {
            *self = Self::new(self.min);
        } else {
            self.last_factor = 1.0;
        }
    }

    /// Sets the baseline from a probe at the minimum limit. It stays capped at `trusted_baseline` until
    /// enough consecutive probes confirm a longer one.
    fn measure_baseline(&mut self, response_time: Duration) -> Duration {
        let needs_confirmation =
            response_time > self.trusted_baseline && self.confirmations < PROBES_TO_CONFIRM;
        let baseline = if needs_confirmation {
            self.confirmations += 1;
            self.trusted_baseline
        } else {
            self.confirmations = 0;
            response_time
        };
        self.set_baseline(baseline);
        baseline
    }

    /// Lowers the baseline if a probe near the minimum limit is faster. A baseline that was measured just
    /// after an overload can include the remaining queueing delay.
    fn refine_baseline(&mut self, baseline: Duration, sample: Sample, load: Load) -> Duration {
        if !self.was_overloaded || load.running > 3 * self.min {
            return baseline;
        }
        let refined = baseline.min((baseline + sample.duration) / 2);
        self.set_baseline(refined);
        refined
    }

    fn set_baseline(&mut self, baseline: Duration) {
        self.baseline = Some(baseline);
        self.trusted_baseline = baseline.max(MAX_PLAUSIBLE_LATENCY);
    }

    /// Returns the largest factor by which one probe may raise the limit. Each step costs a round trip, so a
    /// distant server gets larger steps. The factor grows gradually, because a small step that has caused no
    /// delay does not show that a large one is safe.
    fn max_factor(&self) -> f64 {
        if self.was_overloaded {
            return CAUTIOUS_FACTOR;
        }
        let distance = self.fastest.div_duration_f64(MAX_NEAR_LATENCY).max(1.0);
        let gradual = self.last_factor.powi(2).clamp(CAUTIOUS_FACTOR, MAX_FACTOR);
        gradual.min(MAX_FACTOR_IF_NEAR * distance)
    }
}

impl Window {
    fn add(&mut self, sample: Sample, baseline: Duration) {
        let is_slower = sample.duration > baseline;
        if is_slower != self.is_slower {
            *self = Self {
                is_slower,
                ..Self::default()
            };
        }
        self.length += sample.duration + PROBE_PAUSE;
        self.slowest = self.slowest.max(sample.duration);
    }
}

fn scale(limit: usize, factor: f64) -> usize {
    (limit as f64 * factor) as usize
}
