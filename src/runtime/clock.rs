//! A clock for deadlines: it never jumps, and it counts the time that the machine was suspended.
//!
//! [`std::time::Instant`] stops while a laptop or a virtual machine sleeps; a lease does not.

use std::time::Duration;

/// A point in time. It is only meaningful on this machine, until the next reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(Duration);

impl Moment {
    /// Returns the current time.
    pub fn now() -> Self {
        Self(read_clock())
    }

    /// Returns the time until this moment, or zero if it has passed.
    pub fn remaining(self) -> Duration {
        self.0.saturating_sub(Self::now().0)
    }

    /// Returns whether this moment has been reached.
    pub fn has_passed(self) -> bool {
        self.remaining().is_zero()
    }

    /// Returns the time since this moment, or zero if it is in the future.
    pub fn elapsed(self) -> Duration {
        Self::now().0.saturating_sub(self.0)
    }

    /// Returns the clock's reading at this moment, modulo `period`.
    #[cfg(feature = "etcd")]
    pub(crate) fn since_multiple_of(self, period: Duration) -> Duration {
        Duration::from_nanos_u128(self.0.as_nanos() % period.as_nanos().max(1))
    }
}

impl std::ops::Add<Duration> for Moment {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

#[cfg(unix)]
fn read_clock() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK_ID: ClockId = ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK_ID: ClockId = ClockId::Monotonic;
    let now = clock_gettime(CLOCK_ID);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// On Windows, `Instant` counts the time of a suspension. Each process has its own zero.
#[cfg(windows)]
fn read_clock() -> Duration {
    use std::{sync::LazyLock, time::Instant};

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

/// Returns the machine's boot id and its uptime. All processes on the machine share this clock.
///
/// If the system has no boot id, returns an empty id and the time since 1970.
pub fn boot() -> (&'static str, Duration) {
    static BOOT_ID: std::sync::LazyLock<Option<String>> = std::sync::LazyLock::new(|| {
        let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        Some(id.trim().to_owned())
    });
    match &*BOOT_ID {
        Some(id) => (id, Moment::now().0),
        None => (
            "",
            std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
        ),
    }
}
