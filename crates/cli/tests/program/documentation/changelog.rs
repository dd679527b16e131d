//! The changelog stays short.

const MAX_WORDS: usize = 200;
const MAX_UPGRADE_WORDS: usize = 1000;

/// Counts as `wc -w` does, so headings and the dashes of lists are words.
#[test]
fn each_release_has_at_most_200_words() {
    let releases: Vec<_> = include_str!("../../../../../CHANGELOG.md")
        .split("\n## ")
        .skip(1)
        .collect();
    assert!(releases[0].starts_with(concat!("[", env!("CARGO_PKG_VERSION"), "]")));
    for release in releases {
        let (release, steps) = release.split_once("\n### Upgrade").unwrap_or((release, ""));
        assert!(steps.split_whitespace().count() <= MAX_UPGRADE_WORDS, "{release}");
        let words = format!("## {release}").split_whitespace().count();
        assert!(words <= MAX_WORDS, "{words} words in {release}");
    }
}
