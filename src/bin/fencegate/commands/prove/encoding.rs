//! Keeps the application's texts readable if the test database has the encoding SQL_ASCII.
//!
//! That encoding stores any bytes, and Postgres truncates texts within a character. It then refuses to send
//! such a text to a client that uses UTF-8.

/// Captures a whole character of several bytes, as RFC 3629 defines it, or else matches one stray byte.
const CHARACTER_OR_STRAY_BYTE: &str = r"(?x) ( [\xc2-\xdf] [\x80-\xbf]
    | (?: \xe0 [\xa0-\xbf] | [\xe1-\xec\xee\xef] [\x80-\xbf] | \xed [\x80-\x9f] ) [\x80-\xbf]
    | (?: \xf0 [\x90-\xbf] | [\xf1-\xf3] [\x80-\xbf] | \xf4 [\x80-\x8f] ) [\x80-\xbf]{2}
    ) | [\x80-\xff]";

/// Returns the pattern with which `regexp_replace(text, pattern, '\1', 'g')` removes the bytes that are not
/// UTF-8. In other encodings, it changes nothing, because Postgres converts their texts.
pub fn stray_byte_pattern(server_encoding: &str) -> &'static str {
    match server_encoding {
        "SQL_ASCII" => CHARACTER_OR_STRAY_BYTE,
        _ => "^()",
    }
}
