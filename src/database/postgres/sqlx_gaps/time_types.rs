//! Times and intervals as arguments and results.
//!
//! sqlx 0.9.1 reads a `timestamptz` only with its feature `time`, which would change the types that `query!`
//! returns in the user's own code. It also does not round an interval to the precision of Postgres.

use sqlx::{
    Decode, Postgres, Type,
    error::BoxDynError,
    postgres::{PgTypeInfo, PgValueRef, types::Oid},
};
use time::{Duration, OffsetDateTime};

const TIMESTAMPTZ: Oid = Oid(1184);

/// The start of the year 2000, from which Postgres counts, in seconds since 1970.
const POSTGRES_EPOCH: i64 = 946_684_800;

/// A `timestamptz` in the result of a prepared statement.
pub struct Timestamp(pub OffsetDateTime);

impl Type<Postgres> for Timestamp {
    fn type_info() -> PgTypeInfo {
        PgTypeInfo::with_oid(TIMESTAMPTZ)
    }
}

impl Decode<'_, Postgres> for Timestamp {
    fn decode(value: PgValueRef<'_>) -> Result<Self, BoxDynError> {
        let since_epoch = Duration::microseconds(<i64 as Decode<Postgres>>::decode(value)?);
        let time = OffsetDateTime::from_unix_timestamp(POSTGRES_EPOCH)?.checked_add(since_epoch);
        Ok(Self(time.ok_or("the time is out of range")?))
    }
}

/// Truncates a duration to microseconds, because sqlx rejects an interval with nanoseconds.
pub(crate) fn whole_microseconds(duration: std::time::Duration) -> std::time::Duration {
    std::time::Duration::new(duration.as_secs(), duration.subsec_micros() * 1000)
}
