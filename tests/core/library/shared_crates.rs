//! Cargo enables a crate's features for the whole program. Adding fencegate with the features that
//! docs/clients/rust.md recommends must not choose anything for the program's own use of the same crates.

use std::{collections::BTreeSet, fs, process::Command};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

const RECOMMENDED: &str =
    r#"["postgres-base", "sqlite-base", "etcd", "zookeeper", "redis", "axum", "client-base"]"#;

/// A program that has chosen nothing yet.
const PROGRAM: &str = r#"
[package]
name = "program"
edition = "2024"
[workspace]
[dependencies]
sqlx = { version = "0.9", default-features = false, features = ["postgres"] }
"#;

/// The crates with features that change a program's types, defaults or TLS, and the features that fencegate
/// may enable in them. Those only add items, unless a comment says otherwise.
const ALLOWED: &[(&str, &str)] = &[
    ("aws-lc-rs", ""),
    ("axum", ""),
    ("etcd-client", "_tls tls-native-roots tls-roots"),
    ("jsonwebtoken", ""),
    // `bundled`: the SQLite of the system may be too old.
    (
        "libsqlite3-sys",
        "bundled bundled_bindings cc pkg-config unlock_notify vcpkg",
    ),
    ("log", ""),
    // `tls-rustls`: the crate prefers it to native-tls.
    (
        "redis",
        "aio bytes cluster cluster-async connection-manager script sentinel tls-rustls tokio-comp tokio-rustls-comp",
    ),
    ("reqwest", "json query"),
    ("ring", ""),
    ("rustls", "log logging std tls12"),
    ("serde_json", "default raw_value std"),
    (
        "sqlx-core",
        "_rt-tokio json offline serde serde_json tokio tokio-stream uuid",
    ),
    ("time", "alloc default formatting parsing serde std"),
    (
        "tonic",
        "_tls-any channel codegen default h2 router server tls-connect-info tls-native-roots transport",
    ),
    ("tracing", ""),
    ("uuid", "default rng serde std v4"),
];

/// Returns each crate's name with each of its features, in a program with these further dependencies.
fn features(dependencies: &str) -> BTreeSet<(String, String)> {
    let folder = testkit::folder("program");
    fs::create_dir(folder.path().join("src")).unwrap();
    fs::write(folder.path().join("src/lib.rs"), "").unwrap();
    // The workspace's build has not downloaded the real crate, and the test is offline.
    let roots = format!("{ROOT}/tools/empty-webpki-roots");
    fs::write(
        folder.path().join("Cargo.toml"),
        format!("{PROGRAM}{dependencies}\n[patch.crates-io]\nwebpki-roots = {{ path = {roots:?} }}"),
    )
    .unwrap();
    fs::copy(format!("{ROOT}/Cargo.lock"), folder.path().join("Cargo.lock")).unwrap();
    let output = Command::new(env!("CARGO"))
        .args("tree --offline --edges normal,no-proc-macro --prefix none --format {p}|{f}".split(' '))
        .current_dir(folder.path())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let mut found = BTreeSet::new();
    for line in String::from_utf8(output.stdout).unwrap().lines() {
        let (package, features) = line.trim_end_matches(" (*)").split_once('|').unwrap();
        let name = package.split(' ').next().unwrap();
        found.extend(
            features
                .split_terminator(',')
                .map(|feature| (name.into(), feature.into())),
        );
    }
    found
}

/// Returns what fencegate adds with these features, as `crate/feature`, except for what is allowed.
fn choices(fencegate: &str) -> Vec<String> {
    let with = format!("fencegate = {{ path = {ROOT:?}, features = {fencegate} }}");
    let is_choice = |(name, feature): &&(String, String)| {
        let allowed = ALLOWED.iter().find(|(shared, _)| shared == name);
        allowed.is_some_and(|(_, allowed)| !allowed.split_whitespace().any(|allowed| allowed == feature))
    };
    let (with, without) = (features(&with), features(""));
    let added = with.difference(&without).filter(is_choice);
    added.map(|(name, feature)| format!("{name}/{feature}")).collect()
}

#[test]
fn recommended_features_choose_nothing_for_the_program() {
    assert_eq!(choices(RECOMMENDED), [""; 0]);
}

#[test]
fn default_features_are_postgres_without_the_programs_crates() {
    let features = features(&format!("fencegate = {{ path = {ROOT:?} }}"));
    assert!(features.contains(&("fencegate".into(), "postgres-base".into())));
    let unwanted = [
        "aws-lc-rs",
        "axum",
        "clap",
        "etcd-client",
        "libsqlite3-sys",
        "mimalloc",
        "ring",
    ];
    let found: Vec<_> = features
        .iter()
        .filter(|(name, _)| unwanted.contains(&name.as_str()))
        .collect();
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn released_features_keep_their_choices() {
    for store in ["postgres", "sqlite"] {
        let choices = choices(&format!(r#"["{store}", "etcd", "client"]"#));
        let released = "sqlx-core/time sqlx-core/_tls-rustls-ring-webpki rustls/ring tonic/tls-ring \
            reqwest/rustls-no-provider";
        for choice in released.split(' ') {
            assert!(choices.iter().any(|made| made == choice), "{store}: {choice}");
        }
    }
}
