//! The tables in docs/reference/sql-functions.md: generated from an installed schema and the comments in
//! sql/, for the public names in sql/README.md.

use std::{collections::BTreeMap, path::Path};

use regex::Regex;
use testkit::{Backend, manual::assert_up_to_date};

/// Returns the arguments, the result, and whether every role may call it, for each function with a name.
/// A procedure has no result.
const SIGNATURES_QUERY: &str = "
    select pg_get_function_arguments(oid), pg_get_function_result(oid),
           has_function_privilege('public', oid, 'execute')
      from pg_proc
     where pronamespace = 'fencegate'::regnamespace and proname = $1
     order by pronargdefaults desc, pronargs";

const COLUMNS_QUERY: &str = "
    select attname || ' ' || format_type(atttypid, atttypmod)
      from pg_attribute join pg_class on pg_class.oid = attrelid
     where relnamespace = 'fencegate'::regnamespace and relname = $1 and relkind = 'v'
     order by attnum";

/// Returns the names of the public functions and views, each with its folder.
fn public_names() -> BTreeMap<&'static str, &'static str> {
    let lines = include_str!("../../../../../sql/README.md").lines();
    let mut names = BTreeMap::new();
    for row in lines.filter_map(|line| line.strip_prefix("| [")) {
        let (folder, _) = row.split_once(']').unwrap();
        let (_, last_cell) = row.rsplit_once(" | ").unwrap();
        names.extend(last_cell.split('`').skip(1).step_by(2).map(|name| (name, folder)));
    }
    names
}

/// Returns the path of the file that defines a function or view.
fn source_file(name: &str, folder: &str) -> String {
    let stem = match name {
        "leave_session" => "enter_session",
        "revision" => "template",
        _ => name,
    };
    format!("sql/{folder}/{stem}.sql")
}

/// Returns the first sentence of the comment above the definition of a function or view.
fn first_sentence(name: &str, file: &str) -> String {
    let path = Path::new(env!("CARGO_WORKSPACE_DIR")).join(file);
    let source = std::fs::read_to_string(path).unwrap();
    let pattern = format!(r"(?m)((?:^ *--.*\n)+) *create or replace \w+ fencegate\.{name}\b");
    let Some(definition) = Regex::new(&pattern).unwrap().captures(&source) else {
        panic!("{file} has no comment above {name}");
    };
    let lines: Vec<&str> = definition[1]
        .lines()
        .map(|line| line.trim_start().trim_start_matches("--").trim())
        .take_while(|line| !line.is_empty())
        .collect();
    let paragraph = lines.join(" ");
    let sentence = paragraph.split_inclusive(". ").next().unwrap();
    sentence.trim_end().to_owned()
}

/// Formats declarations as people write them: `label text = null` for `label text DEFAULT NULL::text`.
fn format_declarations(printed: &str) -> String {
    let implied = Regex::new(r"::\w+(\[\])?|\bIN ").unwrap();
    let text = printed.replace("timestamp with time zone", "timestamptz");
    let text = implied.replace_all(&text, "").replace(" DEFAULT ", " = ");
    text.to_lowercase()
}

#[tokio::test]
async fn every_public_function_and_view_is_on_the_page() {
    let backend = Backend::postgres().await;
    let pool = backend.pool();
    let mut functions = String::from("| function | purpose | signature |\n| --- | --- | --- |\n");
    let mut views = String::from("| view | contents | columns |\n| --- | --- | --- |\n");
    for (name, folder) in public_names() {
        let file = source_file(name, folder);
        let link = format!("[`{name}`](../../{file})");
        let purpose = first_sentence(name, &file);
        let query = sqlx::query_as(SIGNATURES_QUERY).bind(name);
        let signatures: Vec<(String, Option<String>, bool)> = query.fetch_all(&pool).await.unwrap();
        if signatures.is_empty() {
            let query = sqlx::query_scalar(COLUMNS_QUERY).bind(name);
            let columns: Vec<String> = query.fetch_all(&pool).await.unwrap();
            assert!(!columns.is_empty(), "the schema has no function or view {name}");
            let columns = format_declarations(&columns.join(", "));
            views += &format!("| {link} | {purpose} | `{columns}` |\n");
        }
        for (index, (arguments, result, is_granted)) in signatures.into_iter().enumerate() {
            let restriction = if is_granted { "" } else { " (owner)" };
            let purpose = if index == 0 { purpose.as_str() } else { "The same." };
            let arguments = format_declarations(&arguments);
            let result = format_declarations(result.as_deref().unwrap_or("procedure"));
            functions += &format!("| {link}{restriction} | {purpose} | `({arguments}): {result}` |\n");
        }
    }
    assert_up_to_date("docs/reference/sql-functions.md", "signatures", &functions);
    assert_up_to_date("docs/reference/sql-functions.md", "views", &views);
}
