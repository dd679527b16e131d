//! Times as an SQLite file stores them: milliseconds since the machine's boot, or since 1970.

use std::time::Duration;

use time::OffsetDateTime;

use super::unexpected;
use crate::{error::Error, runtime::clock};

/// Returns the milliseconds since the machine has booted, or since 1970 if the system has no boot id.
pub(super) fn boot_clock() -> i64 {
    milliseconds(clock::boot().1)
}

pub(super) fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

pub(super) fn now() -> i64 {
    milliseconds_since_1970(OffsetDateTime::now_utc())
}

pub(super) fn milliseconds_since_1970(time: OffsetDateTime) -> i64 {
    i64::try_from(time.unix_timestamp_nanos() / 1_000_000).unwrap_or(i64::MAX)
}

pub(super) fn read_time(milliseconds: i64) -> Result<OffsetDateTime, Error> {
    OffsetDateTime::from_unix_timestamp_nanos(i128::from(milliseconds) * 1_000_000)
        .map_err(|_| unexpected("a time"))
}
