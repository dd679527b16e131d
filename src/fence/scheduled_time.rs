//! The time for which a job was scheduled.
//!
//! `sql/jobs/scheduled_time.sql` reads the same forms, and one table tests both.

use std::{
    convert::Infallible,
    fmt,
    ops::{Range, RangeInclusive},
    str::FromStr,
    time::{SystemTime, UNIX_EPOCH},
};

use time::{Date, Duration, Month, OffsetDateTime, format_description::well_known::Rfc3339};

use crate::error::Error;

/// Microseconds since 1970, from the year 1000 until the year 9999 begins.
const RANGE: Range<i64> = -30_610_224_000_000_000..253_370_764_800_000_000;

/// A number with more digits is probably milliseconds, or a date and time without dashes.
const MAX_DIGITS_OF_SECONDS: usize = 11;

/// The time for which a run of a job was scheduled: see [`Locks::once_for`](crate::Locks::once_for).
///
/// You can convert it from a [`SystemTime`], from seconds since 1970, and from text. A date without a time
/// means midnight in UTC. Ambiguous text, such as a time without a zone, is rejected with a
/// [`ScheduledTimeError`].
///
/// Times are compared to the microsecond. So pass the time from the schedule, and not the current time, which
/// differs between machines and between retries.
///
/// ```
/// # use fencegate::ScheduledTime;
/// let time: ScheduledTime = "2026-12-26 03:00+01:00".parse()?;
/// assert_eq!(time.to_string(), "2026-12-26T02:00:00Z");
/// assert!("01/02/2026".parse::<ScheduledTime>().is_err());
/// # Ok::<(), fencegate::ScheduledTimeError>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ScheduledTime(OffsetDateTime);

/// Why a value is not a [`ScheduledTime`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{written:?} is not a scheduled time: {cause}. Write 2026-12-26, 2026-12-26T03:00Z, \
     2026-12-26 03:00+01:00, or seconds since 1970"
)]
pub struct ScheduledTimeError {
    written: String,
    cause: &'static str,
}

impl ScheduledTimeError {
    fn new(written: impl fmt::Display, cause: &'static str) -> Self {
        let written = written.to_string().chars().take(60).collect();
        Self { written, cause }
    }
}

impl From<Infallible> for ScheduledTimeError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

impl From<ScheduledTimeError> for Error {
    fn from(error: ScheduledTimeError) -> Self {
        Self::Option(error.to_string())
    }
}

impl ScheduledTime {
    /// A time that is further in the future may be a mistake: see `sql/jobs/is_far_ahead.sql`.
    pub(crate) const MAX_LEAD: std::time::Duration = std::time::Duration::from_secs(24 * 3600);

    /// Returns whether the time is so far in the future that it may be a mistake.
    #[doc(hidden)]
    pub fn is_far_ahead(self) -> bool {
        self.0 > OffsetDateTime::now_utc() + Self::MAX_LEAD
    }

    /// Returns whether this is at most eight digits of seconds, as a date without dashes would be.
    pub(crate) fn is_few_seconds(self) -> bool {
        (0..100_000_000).contains(&self.0.unix_timestamp())
    }

    /// Converts from microseconds since 1970, the precision of Postgres.
    pub(crate) fn from_microseconds(microseconds: i128) -> Result<Self, ScheduledTimeError> {
        match i64::try_from(microseconds) {
            Ok(microseconds) if RANGE.contains(&microseconds) => Ok(Self(
                OffsetDateTime::UNIX_EPOCH + Duration::microseconds(microseconds),
            )),
            _ => Err(ScheduledTimeError::new(
                microseconds / 1_000_000,
                "it is not between the years 1000 and 9999",
            )),
        }
    }

    #[cfg(feature = "sqlite-base")]
    pub(crate) fn microseconds(self) -> i64 {
        i64::try_from(self.0.unix_timestamp_nanos() / 1000).expect("the range was checked")
    }
}

/// Formats the time as RFC 3339, in UTC.
impl fmt::Display for ScheduledTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.format(&Rfc3339).map_err(|_| fmt::Error)?)
    }
}

impl TryFrom<OffsetDateTime> for ScheduledTime {
    type Error = ScheduledTimeError;

    fn try_from(time: OffsetDateTime) -> Result<Self, Self::Error> {
        Self::from_microseconds(time.unix_timestamp_nanos() / 1000)
    }
}

impl TryFrom<SystemTime> for ScheduledTime {
    type Error = ScheduledTimeError;

    fn try_from(time: SystemTime) -> Result<Self, Self::Error> {
        Self::from_microseconds(match time.duration_since(UNIX_EPOCH) {
            Ok(after) => after.as_micros().cast_signed(),
            Err(before) => -before.duration().as_micros().cast_signed(),
        })
    }
}

/// Converts from seconds since 1970.
impl TryFrom<i64> for ScheduledTime {
    type Error = ScheduledTimeError;

    fn try_from(seconds: i64) -> Result<Self, Self::Error> {
        // Without the sign, some seconds of 2034 would look like a date and an hour.
        let sign = if seconds >= 1_000_000_000 { "@" } else { "" };
        format!("{sign}{seconds}").parse()
    }
}

impl TryFrom<&str> for ScheduledTime {
    type Error = ScheduledTimeError;

    fn try_from(text: &str) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl FromStr for ScheduledTime {
    type Err = ScheduledTimeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim_ascii();
        let read = read_seconds(text).or_else(|| read_calendar_time(text));
        let time = read.unwrap_or_else(|| Err(explain(text)));
        Self::try_from(time.map_err(|cause| ScheduledTimeError::new(text, cause))?)
    }
}

/// `None` if the text has another form. Otherwise the time, or why it is refused.
type Reading = Option<Result<OffsetDateTime, &'static str>>;

/// Reads `1766718000`, `@1766718000` or `1766718000.5`.
fn read_seconds(text: &str) -> Reading {
    let mut rest = Scanner(text);
    rest.skip(&["@"]);
    let digits = rest.digits(1..=usize::MAX)?;
    let fraction = rest.fraction(&["."])?;
    rest.end()?;
    Some(if is_date_without_dashes(text) {
        Err("it may be a date or a number of seconds (for seconds, put an @ before it)")
    } else if digits.len() > MAX_DIGITS_OF_SECONDS {
        Err("it is too large for seconds since 1970: it may be milliseconds, or a time without dashes")
    } else {
        Ok(OffsetDateTime::UNIX_EPOCH + Duration::seconds(digits.parse().ok()?) + fraction)
    })
}

/// Returns whether this is `2026`, `202612`, `20261226` or `2026122603`, for a year from 2020 to 2039.
fn is_date_without_dashes(text: &str) -> bool {
    let mut rest = Scanner(text);
    for (digits, values) in [(4, 2020..=2039), (2, 1..=12), (2, 0..=39), (2, 0..=23)] {
        if rest.number(digits..=digits, values).is_none() {
            return false;
        } else if rest.end().is_some() {
            return true;
        }
    }
    false
}

/// Reads a month, a date, or a date with a time and its zone.
fn read_calendar_time(text: &str) -> Reading {
    let mut rest = Scanner(text);
    let year: i32 = rest.number(4..=4, 1000..=2999)?;
    rest.skip(&["-", "/"]).then_some(())?;
    let month: u8 = rest.number(1..=2, 0..=99)?;
    let (mut day, mut since_midnight) = (1, Duration::ZERO);
    if rest.skip(&["-", "/"]) {
        day = rest.number(1..=2, 0..=99)?;
        if rest.skip(&["T", "_", " "]) {
            since_midnight = rest.time_of_day()?;
            if rest.end().is_some() {
                return Some(Err(
                    "it has no time zone, so machines could read it as different times",
                ));
            }
            since_midnight -= rest.zone()?;
        }
    }
    rest.end()?;
    let date = Month::try_from(month).and_then(|month| Date::from_calendar_date(year, month, day));
    let date = date.map_err(|_| "there is no such day");
    Some(date.map(|date| date.midnight().assume_utc() + since_midnight))
}

/// Says what is wrong with a text in no accepted form.
fn explain(text: &str) -> &'static str {
    let mut rest = Scanner(text);
    let mut day_or_month = || rest.digits(1..=2).is_some() && rest.skip(&["-", "/", "."]);
    match text.to_ascii_lowercase().as_str() {
        _ if day_or_month() && day_or_month() => "the order of day and month is ambiguous",
        "now" | "today" | "yesterday" | "tomorrow" => {
            "each machine and each retry would read its own clock, and could get a different time"
        }
        "" => "it is empty",
        _ => "its format is not recognized",
    }
}

/// The text that is still to be read.
struct Scanner<'a>(&'a str);

impl<'a> Scanner<'a> {
    /// Skips one of these words, in any case. Returns whether there was one.
    fn skip(&mut self, words: &[&str]) -> bool {
        let rest = words.iter().find_map(|word| {
            let (start, rest) = self.0.split_at_checked(word.len())?;
            start.eq_ignore_ascii_case(word).then_some(rest)
        });
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn digits(&mut self, count: RangeInclusive<usize>) -> Option<&'a str> {
        let length = self
            .0
            .bytes()
            .take(*count.end())
            .take_while(u8::is_ascii_digit)
            .count();
        let digits;
        (digits, self.0) = self.0.split_at(length);
        count.contains(&length).then_some(digits)
    }

    fn number<T: FromStr + PartialOrd>(
        &mut self,
        digits: RangeInclusive<usize>,
        values: RangeInclusive<T>,
    ) -> Option<T> {
        self.digits(digits)?
            .parse()
            .ok()
            .filter(|number| values.contains(number))
    }

    /// Reads the fraction of a second, if there is one.
    fn fraction(&mut self, separators: &[&str]) -> Option<Duration> {
        if !self.skip(separators) {
            return Some(Duration::ZERO);
        }
        let microseconds = format!("{:0<6.6}", self.digits(1..=usize::MAX)?);
        microseconds.parse().ok().map(Duration::microseconds)
    }

    /// Reads `3`, `03:00`, `03:00:00` or `03:00:00.5`.
    fn time_of_day(&mut self) -> Option<Duration> {
        let mut time = Duration::hours(self.number(1..=2, 0..=23)?);
        if self.skip(&[":"]) {
            time += Duration::minutes(self.number(2..=2, 0..=59)?);
            if self.skip(&[":"]) {
                time += Duration::seconds(self.number(2..=2, 0..=59)?) + self.fraction(&[".", ","])?;
            }
        }
        Some(time)
    }

    /// Reads `Z`, `UTC`, `+01`, `+0100` or `+01:00`, and returns how far that is ahead of UTC.
    fn zone(&mut self) -> Option<Duration> {
        self.skip(&[" "]);
        if self.skip(&["Z", "UTC", "GMT"]) {
            return Some(Duration::ZERO);
        }
        let is_behind = self.0.starts_with('-');
        self.skip(&["+", "-"]).then_some(())?;
        let mut offset = Duration::hours(self.number(2..=2, 0..=19)?);
        if self.skip(&[":"]) || self.end().is_none() {
            offset += Duration::minutes(self.number(2..=2, 0..=59)?);
        }
        Some(if is_behind { -offset } else { offset })
    }

    fn end(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}
