//! Writes of records in an SQLite file.

pub(crate) mod idempotency;
pub(crate) mod transaction;

use time::OffsetDateTime;

/// Milliseconds since 1970.
fn now() -> i64 {
    (OffsetDateTime::now_utc().unix_timestamp_nanos() / 1_000_000) as i64
}
