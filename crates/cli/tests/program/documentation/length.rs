//! The manual stays short.

use std::{fs, path::Path};

const MAX_WORDS: usize = 48_000;

/// Counts as `wc -w` does, so code and the bars of tables are words.
fn count_words(path: &Path) -> usize {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        entries.map(|entry| count_words(&entry.unwrap().path())).sum()
    } else if path.extension().is_some_and(|extension| extension == "md") {
        fs::read_to_string(path).unwrap().split_whitespace().count()
    } else {
        0
    }
}

#[test]
fn manual_has_at_most_48_000_words() {
    let words = count_words(&Path::new(env!("CARGO_WORKSPACE_DIR")).join("docs"));
    assert!((1..=MAX_WORDS).contains(&words), "{words} words");
}
