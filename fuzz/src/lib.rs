//! Properties of every text that comes from outside.
//!
//! Each function takes arbitrary bytes and panics if a property does not hold. `make fuzz` runs them on bytes
//! from libFuzzer. `tests/gateway/protocol/fuzz_seeds.rs` runs them on the files in `fuzz/seeds`, and on bytes from
//! proptest.

mod addresses;
mod headers;

use fencegate::{FenceName, RecordKey, Token, TokenError, internal::net::url_scheme};
use fencegate_gateway::store::MergePatch;
use serde_json::{Map, Value};

pub use addresses::addresses;
pub use headers::{conditions, paths, token_headers};

/// A function of this module.
pub type FuzzTarget = fn(&[u8]);

/// All targets, by the names of their folders of seeds.
pub const FUZZ_TARGETS: &[(&str, FuzzTarget)] = &[
    ("tokens", tokens),
    ("names", names),
    ("merge_patches", merge_patches),
    ("addresses", addresses),
    ("token_headers", token_headers),
    ("paths", paths),
    ("conditions", conditions),
];

/// Returns whether a text is a whole token, by another algorithm than [`Token`]'s parser.
fn is_token(text: &str) -> bool {
    let is_secret = |text: &str| text.len() == 32 && text.chars().all(|c| "0123456789abcdef".contains(c));
    let parts: Vec<&str> = text.split('-').collect();
    parts.len() == 2 && is_number(parts[0]) && is_secret(parts[1])
}

/// Returns whether a text is a number from 1 to [`i64::MAX`] in its only spelling.
fn is_number(text: &str) -> bool {
    let number: Option<i64> = text.parse().ok();
    number.is_some_and(|number| number > 0 && number.to_string() == text)
}

/// A token has one spelling, and `Display` and `Debug` never show its secret.
pub fn tokens(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let parsed = text.parse::<Token>();
    assert_eq!(parsed.is_ok(), is_token(text), "{parsed:?}");
    assert_eq!(
        matches!(parsed, Err(TokenError::NumberOnly(_))),
        is_number(text),
        "{parsed:?}"
    );
    if let Ok(token) = parsed {
        assert_eq!(token.expose(), text);
        let shown = format!("{token} {token:?} {} {:?}", token.digest(), token.digest());
        assert!(!shown.contains(&text[text.len() - 32..]));
        assert_eq!(token.to_string(), token.number().to_string());
    }
}

/// A name or key is stored as it was given, and has no control characters and no path segments that clients
/// resolve.
pub fn names(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let plain = !text.is_empty() && !text.chars().any(char::is_control);
    let no_dots = |text: &str| text != "." && text != "..";
    let fence = text.parse::<FenceName>();
    let is_fence = plain && bytes.len() <= 200 && !text.contains('/') && no_dots(text);
    assert_eq!(fence.is_ok(), is_fence, "{fence:?}");
    let key = text.parse::<RecordKey>();
    let is_key = plain && bytes.len() <= 1024 && text.split('/').all(no_dots);
    assert_eq!(key.is_ok(), is_key, "{key:?}");
    if let Ok(fence) = fence {
        assert_eq!((fence.as_str(), fence.to_string().as_str()), (text, text));
    }
    if let Ok(key) = key {
        assert_eq!((key.as_str(), key.to_string().as_str()), (text, text));
    }
    let hint = url_scheme::hint(text, &["etcd", "redis"]);
    assert!(
        hint.is_empty() || hint.contains("etcd") || hint.contains("redis"),
        "{hint}"
    );
}

/// A merge patch has the same effect as the pseudocode of RFC 7396, and applying it again changes nothing.
/// The bytes are the stored value, a line end, and the patch.
pub fn merge_patches(bytes: &[u8]) {
    const MAX_LENGTH: usize = 1 << 20;
    let at = bytes
        .iter()
        .position(|byte| *byte == b'\n')
        .unwrap_or(bytes.len());
    let (stored, patch) = (&bytes[..at], bytes.get(at + 1..).unwrap_or_default());
    let patch_value = serde_json::from_slice::<Value>(patch);
    let patch = MergePatch::new(patch, MAX_LENGTH);
    assert_eq!(patch.is_ok(), patch_value.is_ok(), "{patch:?}");
    let (Ok(patch), Ok(patch_value)) = (patch, patch_value) else {
        return;
    };
    let Ok(merged) = patch.apply(stored) else {
        // The reverse does not hold: members that the patch does not name may have numbers and depths that a
        // `Value` cannot have.
        assert!(serde_json::from_slice::<Value>(stored).is_err());
        return;
    };
    assert_eq!(
        patch.apply(&merged).as_ref(),
        Ok(&merged),
        "the second time changed something"
    );
    if let Ok(stored) = serde_json::from_slice::<Value>(stored) {
        let expected = merge_by_rfc_7396(Some(stored), &patch_value);
        assert_eq!(serde_json::from_slice::<Value>(&merged).ok(), Some(expected));
    }
    let shorter = MergePatch::new(patch.text().as_bytes(), merged.len().saturating_sub(1));
    if let Ok(shorter) = shorter {
        assert!(shorter.apply(stored).is_err(), "a value above the limit");
    }
}

/// The pseudocode of RFC 7396, section 2.
fn merge_by_rfc_7396(target: Option<Value>, patch: &Value) -> Value {
    let Value::Object(patch) = patch else {
        return patch.clone();
    };
    let mut target = match target {
        Some(Value::Object(target)) => target,
        _ => Map::new(),
    };
    for (name, value) in patch {
        if value.is_null() {
            target.remove(name);
        } else {
            let before = target.remove(name);
            target.insert(name.clone(), merge_by_rfc_7396(before, value));
        }
    }
    Value::Object(target)
}
