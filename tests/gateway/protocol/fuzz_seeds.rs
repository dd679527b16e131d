//! Runs the properties in `fuzz/src` on the seeds, on small changes of them, and on random combinations of the parts that
//! parsers look for.

use std::path::{Path, PathBuf};

use proptest::{
    prelude::*,
    test_runner::{TestRng, TestRunner},
};

use crate::properties::FUZZ_TARGETS;

fn seeds(target: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let folder = Path::new(env!("CARGO_WORKSPACE_DIR"))
        .join("fuzz/seeds")
        .join(target);
    let mut files: Vec<_> = std::fs::read_dir(&folder)
        .unwrap_or_else(|error| panic!("{}: {error}", folder.display()))
        .map(|file| file.unwrap().path())
        .collect();
    files.sort();
    let read = |path: PathBuf| (path.clone(), std::fs::read(path).unwrap());
    files.into_iter().map(read).collect()
}

/// Parts that parsers look for.
#[rustfmt::skip]
const TEXT_PARTS: &[&str] = &[
    "0", "1", "01", "+1", "-", "--", "9223372036854775807", "9223372036854775808", "9f86d081884c7d659a2feaa0c55ad015",
    "9F86D081884C7D659A2FEAA0C55AD015", "\n", "\n1 ", "\n2 ", " ", "\t", "\0", "%", "%2F", "%2e", "%zz", "%C3%BC", "ü", "🦀",
    "/", "//", ".", "..", "etcd://", "zookeeper://", "redis://", "redis+sentinel://", "redlock://a,b,c", "?prefix=", "&",
    "#", "@", ":", ":s3cr3t@", ",", "[::1]", ":2379", ":+80", "{", "}", "\"a\":", "null", "[1,2]", "\"", "\"7\"", "W/", "*",
    "a", "b",
];

fn generated(target: &str) -> impl Strategy<Value = Vec<u8>> + use<> {
    let seeds: Vec<Vec<u8>> = seeds(target).into_iter().map(|(_, seed)| seed).collect();
    let changed = (
        prop::sample::select(seeds),
        any::<prop::sample::Index>(),
        0usize..3,
        prop::sample::select(TEXT_PARTS),
    );
    let changed = changed.prop_map(|(mut seed, at, removed, part)| {
        let at = at.index(seed.len() + 1);
        let end = seed.len().min(at + removed);
        seed.splice(at..end, part.bytes());
        seed
    });
    let parts = prop::collection::vec(prop::sample::select(TEXT_PARTS), 0..9)
        .prop_map(|all| all.concat().into_bytes());
    prop_oneof![changed, parts, prop::collection::vec(any::<u8>(), 0..80)]
}

#[test]
fn properties_hold_for_every_seed() {
    for (name, target) in FUZZ_TARGETS {
        let seeds = seeds(name);
        assert!(seeds.len() >= 3, "{name} has seeds");
        for (path, seed) in seeds {
            assert!(seed.len() < 2000, "{} is small", path.display());
            // Names the file if it fails.
            println!("{}", path.display());
            target(&seed);
        }
    }
}

/// `fuzz/` has one binary for each target.
#[test]
fn every_function_is_fuzzed() {
    let manifest = include_str!("../../../fuzz/Cargo.toml");
    for (name, _) in FUZZ_TARGETS {
        assert!(manifest.contains(&format!("name = \"{name}\"")), "{name}");
    }
    assert_eq!(manifest.matches("[[bin]]").count(), FUZZ_TARGETS.len());
}

#[test]
fn properties_hold_for_generated_texts() {
    for (name, target) in FUZZ_TARGETS {
        // The same texts in every run. `make fuzz` looks for new ones.
        let config = ProptestConfig::with_cases(2000);
        let random = TestRng::deterministic_rng(config.rng_algorithm);
        let mut runner = TestRunner::new_with_rng(config, random);
        let result = runner.run(&generated(name), |bytes| {
            target(&bytes);
            Ok(())
        });
        if let Err(failure) = result {
            panic!("{name}: {failure}");
        }
    }
}
