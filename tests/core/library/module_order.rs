//! The modules of each crate import downwards only, in the order of its table in ARCHITECTURE.md.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use regex::Regex;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The modules in the order of a crate's table: each one may import those before it.
fn modules(title: &str) -> Vec<String> {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let (_, rest) = page
        .split_once(&format!("\n| the {title}'s module |"))
        .expect("a table of modules");
    let table = rest.lines().take_while(|line| !line.is_empty());
    let rows = table.filter(|line| line.starts_with("| `"));
    let name = Regex::new("`([a-z_]+)/?`").unwrap();
    rows.flat_map(|row| {
        let cell = row.split('|').nth(1).unwrap().to_owned();
        let names: Vec<_> = name
            .captures_iter(&cell)
            .map(|found| found[1].to_owned())
            .collect();
        names
    })
    .collect()
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let (folders, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    let files = files
        .into_iter()
        .filter(|file| file.extension().is_some_and(|extension| extension == "rs"));
    files
        .chain(folders.iter().flat_map(|folder| rust_files(folder)))
        .collect()
}

/// The modules that a file imports by `crate::`, without its unit tests.
fn imports(text: &str) -> BTreeSet<String> {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut found = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        let Some(list) = path.strip_prefix('{') else {
            found.extend(first_name(path));
            continue;
        };
        let mut depth = 0;
        for item in list.split_inclusive(['{', '}', ',']) {
            if depth == 0 {
                found.extend(first_name(item.trim_start()));
            }
            match item.chars().last() {
                Some('{') => depth += 1,
                Some('}') if depth == 0 => break,
                Some('}') => depth -= 1,
                _ => {}
            }
        }
    }
    found
}

fn first_name(path: &str) -> Option<String> {
    let name: String = path
        .chars()
        .take_while(|c| c.is_ascii_lowercase() || *c == '_')
        .collect();
    (!name.is_empty()).then_some(name)
}

#[test]
fn modules_import_downwards_only() {
    assert_layers("library", &root().join("src"));
    assert_layers("gateway", &root().join("crates/gateway/src"));
    assert_layers("CLI", &root().join("crates/cli/src"));
}

fn assert_layers(title: &str, sources: &Path) {
    let modules = modules(title);
    let place = |module: &str| modules.iter().position(|known| known == module);
    let mut wrong = Vec::new();
    for file in rust_files(sources) {
        let path = file.strip_prefix(sources).unwrap();
        let module = path
            .components()
            .next()
            .unwrap()
            .as_os_str()
            .to_str()
            .unwrap()
            .trim_end_matches(".rs")
            .to_owned();
        if ["lib", "main", "internal"].contains(&module.as_str()) {
            continue;
        }
        let Some(from) = place(&module) else {
            wrong.push(format!("{module} is not in ARCHITECTURE.md"));
            continue;
        };
        for imported in imports(&fs::read_to_string(&file).unwrap()) {
            if place(&imported).is_some_and(|to| to > from) {
                wrong.push(format!(
                    "{} imports {imported}, which is above it",
                    path.display()
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{title}: {}", wrong.join("\n"));
}

#[test]
fn imports_are_found_in_lists_and_paths() {
    let text = "use crate::{\n    clock,\n    database::{Error, postgres::{a, b}},\n    token::Token,\n};\nfn f() { crate::retry::x(); }\n#[cfg(test)]\nmod tests { use crate::lease; }";
    assert_eq!(
        Vec::from_iter(imports(text)),
        ["clock", "database", "retry", "token"]
    );
}
