//! What the URLs of Postgres, lock services and gateways share: their source, and their login.
//!
//! Errors never show a part of the URL, which may be a password.

mod source;

use std::borrow::Cow;

pub use self::source::UrlSource;

const SPECIAL_CHARACTER_RULE: &str =
    "in user and password, percent-encode special characters: # is %23, / is %2F, ? is %3F, @ is %40";

/// Splits `user:password` from what follows `://`.
///
/// # Errors
/// Fails if there is a `#` anywhere, or if the password seems to contain an unescaped `/` or `?`. A URL
/// parser would then take a part of the login for the host, and connect to it.
pub fn split_login(rest: &str) -> Result<(Option<&str>, &str), &'static str> {
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (path, query) = rest[end..].split_once('?').unwrap_or((&rest[end..], ""));
    let has_stray_at = |parameter: &str| parameter.split('=').next().is_some_and(|name| name.contains('@'));
    if rest.contains('#') || path.contains('@') || query.split('&').any(has_stray_at) {
        return Err(SPECIAL_CHARACTER_RULE);
    }
    Ok(match rest[..end].rfind('@') {
        Some(at) => (Some(&rest[..at]), &rest[at + 1..]),
        None => (None, rest),
    })
}

/// Decodes percent escapes such as `%40`. A plus sign is kept, because it means a space only in HTML forms.
pub fn decode(text: &str) -> Cow<'_, [u8]> {
    percent_encoding::percent_decode_str(text).into()
}
