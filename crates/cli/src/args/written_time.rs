//! The scheduled time of `fencegate run`, as the user wrote it.

use std::{
    str::FromStr,
    time::{Duration, SystemTime},
};

use fencegate::{ScheduledTime, ScheduledTimeError};

/// A time that is further ahead is probably a mistyped year. A job may well run for next month.
const MAX_PLAUSIBLE_LEAD: Duration = Duration::from_secs(180 * 24 * 3600);

#[derive(Debug, Clone)]
pub struct WrittenTime {
    pub time: ScheduledTime,
    text: String,
}

impl FromStr for WrittenTime {
    type Err = ScheduledTimeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self {
            time: text.parse()?,
            text: text.trim().to_owned(),
        })
    }
}

impl WrittenTime {
    /// Returns a warning if the time is far in the future, or was read as seconds but looks like a date.
    /// Neither is an error, because jobs may also number their runs.
    pub fn warning(&self) -> Option<String> {
        let Self { time, text } = self;
        let horizon = ScheduledTime::try_from(SystemTime::now() + MAX_PLAUSIBLE_LEAD);
        if !text.starts_with('@') && horizon.is_ok_and(|horizon| *time > horizon) {
            return Some(format!(
                "--once-for {text} is far in the future, and its success will supersede every run until then. \
                 If that is a mistake, undo it with `fencegate lease release NAME --force`"
            ));
        }
        looks_like_date(text).then(|| {
            format!(
                "--once-for {text} is read as seconds since 1970, which is {time}. If it is a date, write it as \
                 2026-12-26: otherwise a later day may be skipped as an earlier time. If it is a number, \
                 write @{text}"
            )
        })
    }
}

/// Recognizes what `date` prints for formats such as `%d%m%Y`, `%m%d%y`, `%y%m%d`, `%d.%m` and `%j`.
fn looks_like_date(text: &str) -> bool {
    if !text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return false;
    }
    let is_day_and_month = |first: &str, second: &str| match (first.parse::<u8>(), second.parse::<u8>()) {
        (Ok(first), Ok(second)) => matches!((first, second), (1..=31, 1..=12) | (1..=12, 1..=31)),
        _ => false,
    };
    match (text.split_once('.'), text.len()) {
        (Some((first, second)), _) => is_day_and_month(first, second),
        (None, 2..) if text.starts_with('0') => true,
        (None, 6) => is_day_and_month(&text[..2], &text[2..4]) || is_day_and_month(&text[2..4], &text[4..]),
        (None, 8) => is_day_and_month(&text[..2], &text[2..4]) && text[4..].starts_with("20"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_in_digits_are_told_from_seconds_and_counters() {
        for date in [
            "31122026", "12312026", "01012027", "311226", "261231", "31.12", "001",
        ] {
            assert!(looks_like_date(date), "{date}");
        }
        for other in [
            "0",
            "7",
            "365",
            "999999",
            "1766718000",
            "1766718000.5",
            "@31122026",
            "2026-12-26",
        ] {
            assert!(!looks_like_date(other), "{other}");
        }
    }
}
