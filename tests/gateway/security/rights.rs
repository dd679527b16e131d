//! Rights of clients on fences.

use std::collections::BTreeMap;

use fencegate::FenceName;
use fencegate_gateway::http::auth::{MAX_PATTERNS, Right, Rights};
use serde_json::{Value, json};

fn rights(json: Value) -> Rights {
    serde_json::from_value(json).unwrap()
}

fn name(text: &str) -> FenceName {
    text.parse().unwrap()
}

#[test]
fn rights_add_up_and_include_nothing_else() {
    use Right::{Admin, Lease, Read, Write};
    let rights = rights(json!({"a": ["read"], "b:*": ["write", "lease"], "b:1": ["read"], "*": ["admin"]}));
    for (fence, allowed) in [
        ("a", &[Read, Admin][..]),
        ("ab", &[Admin]),
        ("b", &[Admin]),
        ("b:", &[Write, Lease, Admin]),
        ("b:1", &[Read, Write, Lease, Admin]),
        ("b:12", &[Write, Lease, Admin]),
        ("B:1", &[Admin]),
    ] {
        for right in Right::ALL {
            assert_eq!(
                rights.include(right, &name(fence)),
                allowed.contains(&right),
                "{fence} {right:?}"
            );
        }
    }
    assert!(rights.include_all_fences(Admin) && !rights.include_all_fences(Write));
    let none = Rights::default();
    assert!(
        Right::ALL
            .iter()
            .all(|right| !none.include(*right, &name("a")) && !none.include_all_fences(*right))
    );
}

#[test]
fn invalid_rights_are_refused() {
    let long = "x".repeat(201);
    for pattern in "|a*b|**|a/*|/|.|..|a\n*|x*x*".split('|').chain([&*long]) {
        let rights = serde_json::from_value::<Rights>(json!({pattern: ["read"]}));
        assert!(rights.is_err(), "{pattern}");
    }
    let invalid = r#"{"a": ["raed"]} | {"a": "read"} | {"a": ["Read"]} | ["read"] | 7"#;
    for invalid in invalid.split(" | ") {
        assert!(serde_json::from_str::<Rights>(invalid).is_err(), "{invalid}");
    }
    let many: BTreeMap<_, _> = (0..=MAX_PATTERNS).map(|n| (n.to_string(), ["read"])).collect();
    assert!(serde_json::from_value::<Rights>(json!(many)).is_err());
}

#[test]
fn patterns_are_restricted_to_a_prefix() {
    let rights =
        rights(json!({"a": ["read"], "ab:*": ["read"], "abc": ["read"], "b*": ["read"], "*": ["write"]}));
    let fences = |right, prefix| -> Vec<String> {
        rights
            .fences(right, prefix)
            .iter()
            .map(|pattern| format!("{pattern:?}"))
            .collect()
    };
    assert_eq!(fences(Right::Read, "ab"), [r#"Prefix("ab:")"#, r#"Name("abc")"#]);
    assert_eq!(fences(Right::Read, "b:1"), [r#"Prefix("b:1")"#]);
    assert_eq!(fences(Right::Write, "x"), [r#"Prefix("x")"#]);
    assert!(fences(Right::Read, "c").is_empty());
}
