//! JSON merge patches of stored values.

use fencegate_gateway::store::{MergeError, MergePatch};

fn merged(stored: &str, patch: &str) -> String {
    let patch = MergePatch::new(patch.as_bytes(), 1000).unwrap();
    String::from_utf8(patch.apply(stored.as_bytes()).unwrap()).unwrap()
}

/// Appendix A.
#[test]
fn examples_of_rfc_7396() {
    for (stored, patch, result) in [
        (r#"{"a":"b"}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"b":"c"}"#, r#"{"a":"b","b":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"a":null}"#, "{}"),
        (r#"{"a":"b","b":"c"}"#, r#"{"a":null}"#, r#"{"b":"c"}"#),
        (r#"{"a":["b"]}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"c"}"#, r#"{"a":["b"]}"#, r#"{"a":["b"]}"#),
        (
            r#"{"a":{"b":"c"}}"#,
            r#"{"a":{"b":"d","c":null}}"#,
            r#"{"a":{"b":"d"}}"#,
        ),
        (r#"{"a":[{"b":"c"}]}"#, r#"{"a":[1]}"#, r#"{"a":[1]}"#),
        (r#"["a","b"]"#, r#"["c","d"]"#, r#"["c","d"]"#),
        (r#"{"a":"b"}"#, r#"["c"]"#, r#"["c"]"#),
        (r#"{"a":"foo"}"#, "null", "null"),
        (r#"{"a":"foo"}"#, r#""bar""#, r#""bar""#),
        (r#"{"e":null}"#, r#"{"a":1}"#, r#"{"a":1,"e":null}"#),
        ("[1,2]", r#"{"a":"b","c":null}"#, r#"{"a":"b"}"#),
        ("{}", r#"{"a":{"bb":{"ccc":null}}}"#, r#"{"a":{"bb":{}}}"#),
    ] {
        assert_eq!(merged(stored, patch), result, "{stored} and {patch}");
    }
}

#[test]
fn unnamed_members_keep_their_text() {
    let stored = r#" {"n": 123456789012345678901234567890.50, "o": {"x": 1e400}, "z" : 1 } "#;
    assert_eq!(
        merged(stored, r#"{"o":{"y":1.10},"z":2}"#),
        r#"{"n":123456789012345678901234567890.50,"o":{"x":1e400,"y":1.10},"z":2}"#
    );
}

#[test]
fn unusable_patches_and_values_are_errors() {
    for patch in [
        "",
        "{",
        "nope",
        r#"{"a":1}{"#,
        &"[".repeat(100_000),
        &"{\"a\":".repeat(100_000),
    ] {
        assert!(matches!(
            MergePatch::new(patch.as_bytes(), 10),
            Err(MergeError::Patch(_))
        ));
    }
    let patch = MergePatch::new(br#"{"a":"0123456789"}"#, 20).unwrap();
    assert_eq!(patch.apply(b"{}").unwrap(), br#"{"a":"0123456789"}"#);
    assert_eq!(
        patch.apply(br#"{"b":1}"#),
        Err(MergeError::TooLong {
            length: 24,
            longest: 20
        })
    );
    for stored in [&b""[..], b"text", b"\xff", b"{}x"] {
        assert_eq!(patch.apply(stored), Err(MergeError::NotJson), "{stored:?}");
    }
    // The patch replaces the value without parsing its depths.
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    assert!(patch.apply(deep.as_bytes()).is_ok());
}
