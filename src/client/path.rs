//! Paths of requests.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::types::name::{FenceName, RecordKey};

/// Characters that are encoded in a segment of a path.
const ENCODED_IN_SEGMENTS: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b':');

/// Characters that are encoded in a record key. Slashes stay.
const ENCODED_IN_KEYS: &AsciiSet = &ENCODED_IN_SEGMENTS.remove(b'/');

pub const FENCES_PATH: &str = "/v1/fences";

pub fn fence(fence: &FenceName) -> String {
    format!(
        "{FENCES_PATH}/{}",
        utf8_percent_encode(fence.as_str(), ENCODED_IN_SEGMENTS)
    )
}

pub fn lease(name: &FenceName) -> String {
    format!("{}/lease", fence(name))
}

pub fn records(name: &FenceName) -> String {
    format!("{}/records", fence(name))
}

pub fn table(name: &FenceName, table: &str) -> String {
    format!(
        "{}/tables/{}",
        fence(name),
        utf8_percent_encode(table, ENCODED_IN_SEGMENTS)
    )
}

pub fn function(name: &FenceName, function: &str) -> String {
    format!(
        "{}/functions/{}",
        fence(name),
        utf8_percent_encode(function, ENCODED_IN_SEGMENTS)
    )
}

pub fn record(name: &FenceName, key: &RecordKey) -> String {
    format!(
        "{}/{}",
        records(name),
        utf8_percent_encode(key.as_str(), ENCODED_IN_KEYS)
    )
}
