//! Properties of parsed headers and paths.

use std::time::SystemTime;

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use fencegate_gateway::{
    http::{
        conditions, path,
        token::{self, FENCING_TOKEN, FencingToken},
    },
    store::{Condition, Version},
};

use fencegate::{FenceName, RecordKey, client};

use super::{is_number, is_token};

/// Makes headers from lines: `1 VALUE` has the first name, `2 VALUE` the second.
fn headers(bytes: &[u8], names: [HeaderName; 2]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for line in bytes.split(|byte| *byte == b'\n') {
        let (name, value) = match line {
            [b'1', b' ', value @ ..] => (&names[0], value),
            [b'2', b' ', value @ ..] => (&names[1], value),
            _ => continue,
        };
        if let Ok(value) = HeaderValue::from_bytes(value) {
            headers.append(name, value);
        }
    }
    headers
}

/// A request has one token or none, or is refused. Lines `1 TOKEN` are `Fencing-Token`, lines `2 TOKEN` its
/// alias.
pub fn token_headers(bytes: &[u8]) {
    let headers = headers(bytes, [FENCING_TOKEN, HeaderName::from_static("x-fencing-token")]);
    let mut values = headers.values();
    let first = values.next();
    let only = first.filter(|first| values.all(|other| other == first));
    let text = only.and_then(|value| value.to_str().ok()).unwrap_or_default();
    match token::read(&headers) {
        Ok(None) => assert!(headers.is_empty(), "an unreadable token is not a missing one"),
        Ok(Some(FencingToken::Lease(token))) => assert_eq!(token.expose(), text),
        Ok(Some(FencingToken::External(number))) => assert_eq!(number.to_string(), text),
        Err(_) => assert!(!headers.is_empty() && !is_token(text) && !is_number(text)),
    }
}

/// A path names one fence and one record, or is refused. The gateway reads what our own client sends.
pub fn paths(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let (fence, rest) = text.split_once('/').unwrap_or((text, ""));
    let parsed = path::fence(&format!("/v1/fences/{text}"))
        .expect("the path has a place for a fence")
        .ok();
    assert_eq!(
        parsed,
        decode(fence).and_then(|name| name.parse::<FenceName>().ok())
    );
    let parsed = path::record(&format!("/v1/fences/f/records/{rest}")).ok();
    assert_eq!(parsed, decode(rest).and_then(|key| key.parse::<RecordKey>().ok()));
    assert!(path::fence(text.trim_start_matches("/v1/fences/")).is_none());
    if let (Ok(fence), Ok(key)) = (fence.parse::<FenceName>(), rest.parse::<RecordKey>()) {
        assert_eq!(
            path::fence(&client::path::fence(&fence)).and_then(Result::ok),
            Some(fence.clone())
        );
        let sent = client::path::record(&fence, &key);
        assert!(
            sent.bytes()
                .all(|byte| byte.is_ascii_graphic() && byte != b'?' && byte != b'#')
        );
        assert_eq!(path::record(&sent).ok(), Some(key));
        assert_eq!(path::fence(&sent).and_then(Result::ok), Some(fence));
    }
}

/// Strict percent-decoding.
fn decode(text: &str) -> Option<String> {
    let mut bytes = text.bytes();
    let mut decoded = Vec::new();
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'%' => {
                let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
                u8::try_from(digit(bytes.next())? * 16 + digit(bytes.next())?).ok()?
            }
            byte => byte,
        });
    }
    String::from_utf8(decoded).ok()
}

/// Exactly the versions with these entity tags meet a condition. Lines `1 TAGS` are `If-Match`, lines `2 TAGS`
/// are `If-None-Match`.
pub fn conditions(bytes: &[u8]) {
    let headers = headers(bytes, [header::IF_MATCH, header::IF_NONE_MATCH]);
    let text = |name| {
        let lines = headers
            .get_all(name)
            .iter()
            .map(|value| value.to_str().map(str::trim));
        lines.collect::<Result<Vec<_>, _>>().unwrap_or_default().join(",")
    };
    let (if_match, if_none_match) = (text(header::IF_MATCH), text(header::IF_NONE_MATCH));
    let names = |tags: &str, version: &Version| tags.contains(&format!("\"{version}\""));
    match conditions::of_headers(&headers).as_deref() {
        Ok([Condition::Always]) => assert!(headers.is_empty(), "no condition is ignored"),
        Ok([Condition::Present]) => assert!(if_match == "*" && if_none_match.is_empty()),
        Ok([Condition::Absent]) => assert!(if_match.is_empty() && if_none_match == "*"),
        Ok(conditions) => {
            assert!((1..=16).contains(&conditions.len()) && if_none_match.is_empty());
            for condition in conditions {
                // No record has version 0.
                let Condition::Version(version @ Version(0..)) = condition else {
                    panic!("{condition:?} in a list");
                };
                assert!(version.0 == 0 || names(&if_match, version), "{if_match}");
            }
        }
        Err(_) => assert!(!headers.is_empty()),
    }
    if let Ok(Condition::Version(version)) = conditions::of_operation(Some(&if_match), None) {
        assert!(version.0 == 0 || names(&if_match, &version) || if_match == version.to_string());
    }
    let digits = if_none_match.split('"').nth(1).unwrap_or_default();
    let version = Version(digits.parse().unwrap_or_default());
    match conditions::is_known(&headers, version, SystemTime::UNIX_EPOCH) {
        Ok(true) => assert!(version.0 == 0 || if_none_match.contains('*') || names(&if_none_match, &version)),
        Ok(false) => {}
        Err(_) => assert!(headers.contains_key(header::IF_MATCH)),
    }
}
