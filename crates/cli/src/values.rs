//! Values on the command line, in the environment and in the settings file: parsing and formatting.

use std::{convert::Infallible, fmt::Display, ops::RangeInclusive, path::Path, time::Duration};

use fencegate::internal::{connect::UrlSource, text};

/// Replaces a secret where settings are printed.
pub const HIDDEN_SUFFIX: &str = "...hidden";

/// Longer durations are mistakes, and overflow clocks.
pub const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns a text without quotes and white space around it, as lists have them: `shop, billing`.
pub fn unquoted(text: &str) -> Result<String, Infallible> {
    Ok(text::unquote(text).to_owned())
}

/// Parses a URL that may be secret, or reads it from FILE for `file:FILE`, as secrets are mounted into
/// containers.
pub fn secret(text: &str) -> Result<String, String> {
    url_source(text).map(|source| source.url().to_owned())
}

/// Like [`secret`], and remembers the file, so that a new password in it is used.
pub fn url_source(text: &str) -> Result<UrlSource, String> {
    if text.ends_with(HIDDEN_SUFFIX) {
        return Err(
            "the value was hidden when the settings were printed: give the URL itself, or file:FILE".into(),
        );
    }
    let text = text::unquote(text);
    match text.strip_prefix("file:") {
        Some(path) => UrlSource::read(Path::new(path)),
        None => Ok(text.into()),
    }
}

/// Returns whether a URL, or a connection string such as `host=db user=app`, has room for a password.
pub fn may_have_password(url: &str) -> bool {
    url.contains(['?', '=']) || url.contains('@') && !url.starts_with("sqlite:")
}

/// Returns why this user cannot read a file, if that is so. Opens no pipe, which can be read only once.
pub fn read_error(path: &Path) -> Option<String> {
    let error = match path.metadata() {
        Ok(metadata) if metadata.is_file() => std::fs::File::open(path).err(),
        other => other.err(),
    }?;
    Some(format!("{} cannot be read: {error}", path.display()))
}

/// Parses `10s`, `1m 30s`, `500ms`.
pub fn duration(text: &str) -> Result<Duration, String> {
    match text::parse_duration(text)? {
        duration if duration <= MAX_DURATION => Ok(duration),
        _ => Err("the duration must be at most 365days".into()),
    }
}

/// Parses a duration that has to be above zero.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    if text::unquote(text).starts_with('-') || duration(text)?.is_zero() {
        return Err("it must be above zero, such as 10m".into());
    }
    duration(text)
}

/// Parses a period of the past. Like `python -m fencegate` and `npx fencegate`, it reads a bare number as
/// seconds, and allows more than [`MAX_DURATION`].
pub fn past_period(text: &str) -> Result<Duration, String> {
    let text = text::unquote(text);
    let unit = if text.ends_with(|last: char| last.is_ascii_digit()) {
        "s"
    } else {
        ""
    };
    let text = format!("{text}{unit}");
    match text::parse_duration(&text) {
        Ok(period) if period > MAX_DURATION => Ok(period),
        _ => positive_duration(&text),
    }
}

pub fn format_duration(duration: Duration) -> String {
    const SECONDS_PER_DAY: u64 = 24 * 3600;
    // humantime would turn 365 days into 11 months and some hours.
    match (
        duration.as_secs() / SECONDS_PER_DAY,
        duration.as_secs() % SECONDS_PER_DAY,
        duration.subsec_nanos(),
    ) {
        (days @ 2.., 0, 0) => format!("{days}days"),
        _ => humantime::format_duration(duration).to_string(),
    }
}

/// Parses `4096`, `64KiB`, `1MiB`, `1GiB`.
pub fn bytes<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit: Option<u64> = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" | "b" => Some(1),
        "kib" => Some(1 << 10),
        "mib" => Some(1 << 20),
        "gib" => Some(1 << 30),
        _ => None,
    };
    let bytes = unit.and_then(|unit| digits.trim_end().parse::<u64>().ok()?.checked_mul(unit));
    bytes
        .and_then(|bytes| T::try_from(bytes).ok())
        .ok_or_else(|| "expected a number of bytes, such as 4096, 64KiB, 1MiB or 1GiB".into())
}

pub fn format_bytes(bytes: impl TryInto<u64>) -> String {
    let bytes = bytes.try_into().unwrap_or(u64::MAX);
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units
        .into_iter()
        .find(|(unit, _)| bytes >= *unit && bytes % unit == 0)
    {
        Some((unit, name)) => format!("{}{name}", bytes / unit),
        None => bytes.to_string(),
    }
}

pub fn number<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let number = text
        .parse::<u64>()
        .ok()
        .and_then(|number| T::try_from(number).ok());
    number.ok_or_else(|| "it is not a whole number, or too large".into())
}

pub fn format_number(number: impl Display) -> String {
    number.to_string()
}

/// Returns a parser that also checks the range, and names it in errors.
pub fn in_range<T: PartialOrd + Clone>(
    range: RangeInclusive<T>,
    parse: fn(&str) -> Result<T, String>,
    format: fn(T) -> String,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| {
        let allowed = format!(
            "it must be from {} to {}",
            format(range.start().clone()),
            format(range.end().clone())
        );
        match parse(text) {
            Ok(value) if range.contains(&value) => Ok(value),
            Ok(_) => Err(allowed),
            Err(error) => Err(format!("{error}; {allowed}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_values_can_be_parsed() {
        for value in [0, 1, 1000, 1024, 65536, 1 << 20, 3 << 30, u64::MAX] {
            assert_eq!(bytes(&format_bytes(value)), Ok(value));
        }
        for value in [0, 1, 59, 90, 3600, 86_400, 30 * 86_400, 365 * 86_400].map(Duration::from_secs) {
            assert_eq!(duration(&format_duration(value)), Ok(value));
        }
        assert_eq!(format_duration(MAX_DURATION), "365days");
    }

    #[test]
    fn invalid_values_are_refused() {
        for text in [
            "",
            "x",
            "-1",
            "1.5",
            "1kb",
            "1 TiB",
            "99999999999999999999",
            "17179869184GiB",
        ] {
            assert!(bytes::<u64>(text).is_err(), "{text}");
        }
        assert!(bytes::<u32>("4GiB").is_err() && number::<u32>("4294967296").is_err());
        for text in ["", "10", "-1s", "366days", "1x"] {
            assert!(duration(text).is_err(), "{text}");
        }
        let error = in_range(10..=20, number::<u32>, format_number)("21").unwrap_err();
        assert_eq!(error, "it must be from 10 to 20");
    }
}
