//! Names of fences and keys of records.

use fencegate::{FenceName, RecordKey};

#[test]
fn valid_names_are_parsed() {
    for name in [
        "a",
        "invoices:2026-11",
        "ünï cödé %2F 🦀",
        "...",
        ".a",
        &"x".repeat(200),
    ] {
        assert_eq!(name.parse::<FenceName>().unwrap().as_str(), name);
    }
    for key in ["a", "a/b//c", "/a/", "100% / ü", ".../..a", &"x".repeat(1024)] {
        assert_eq!(key.parse::<RecordKey>().unwrap().as_str(), key);
    }
}

#[test]
fn invalid_names_are_refused() {
    for name in [
        "",
        ".",
        "..",
        "a/b",
        "a\nb",
        "a\0",
        "\u{7f}",
        "\u{85}",
        &"x".repeat(201),
        &"ü".repeat(101),
    ] {
        assert!(name.parse::<FenceName>().is_err(), "{name:?}");
    }
    for key in ["", "..", "a/../b", "./a", "a/.", "a\0b", &"x".repeat(1025)] {
        assert!(key.parse::<RecordKey>().is_err(), "{key:?}");
    }
}
