//! Links and paths in all Markdown files of the repository.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

use regex::Regex;

fn root() -> &'static Path {
    Path::new(env!("CARGO_WORKSPACE_DIR"))
}

/// Returns the files and folders that Git does not ignore.
fn source_paths() -> BTreeSet<PathBuf> {
    let list = ["ls-files", "--cached", "--others", "--exclude-standard", "-z"];
    let output = Command::new("git")
        .args(list)
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let files = String::from_utf8(output.stdout).unwrap();
    let paths = files.split('\0').flat_map(|file| Path::new(file).ancestors());
    paths
        .map(|path| root().join(path))
        .filter(|path| path.exists())
        .collect()
}

fn pages() -> BTreeSet<PathBuf> {
    let mut pages = source_paths();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    assert!(
        pages.contains(&root().join("clients/python/README.md")),
        "{pages:?}"
    );
    pages
}

/// Returns the anchors that GitHub gives to the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let heading = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = heading
            .chars()
            .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.collect::<String>().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

#[test]
fn every_link_has_a_target() {
    let link = Regex::new(r"\]\(([^)\s]+)\)").unwrap();
    let mut broken = Vec::new();
    for page in &pages() {
        let text = std::fs::read_to_string(page).unwrap();
        for target in link.captures_iter(&text).map(|link| link.extract::<1>().1[0]) {
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() {
                page
            } else {
                &page.parent().unwrap().join(file)
            };
            let has_anchor = || {
                anchors(&std::fs::read_to_string(file).unwrap())
                    .iter()
                    .any(|known| known == anchor)
            };
            if !target.contains("://") && !(file.exists() && (anchor.is_empty() || has_anchor())) {
                broken.push(format!("{}: {target}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// Every page may name a path from the root, such as `src/lib.rs`. Pages about the source also name a file by
/// the end of its path, such as `lib.rs`. In the manual, such a name is one of the reader's own files.
#[test]
fn every_path_in_backticks_exists() {
    let paths = source_paths();
    let code_block = Regex::new(r"(?s)```.*?```").unwrap();
    let source_folder = "^(benches|clients|crates|deploy|docs|examples|fuzz|migrations|sql|src|tests|tools)/";
    let from_root = Regex::new(&format!(r"{source_folder}[\w./-]*$")).unwrap();
    let source_file = Regex::new(r"^\w[\w./-]*(/|\.(rs|sql|py|ts|go|java|md))$").unwrap();
    let mut missing = Vec::new();
    // The changelog names files of earlier versions.
    for page in pages().iter().filter(|page| !page.ends_with("CHANGELOG.md")) {
        let is_manual = page.starts_with(root().join("docs")) || *page == root().join("README.md");
        let text = std::fs::read_to_string(page).unwrap();
        for name in code_block.replace_all(&text, "").split('`').skip(1).step_by(2) {
            let is_path = from_root.is_match(name) || (!is_manual && source_file.is_match(name));
            if is_path && !paths.iter().any(|path| path.ends_with(name)) {
                missing.push(format!("{}: {name}", page.display()));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}
