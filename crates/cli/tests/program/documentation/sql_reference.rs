//! The signatures and views in docs/sql.md: generated from an installed schema, for the public names in
//! sql/README.md.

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

/// Returns the name as a link to its source, if it has a file of its own.
fn source_link(name: &str, folder: &str) -> String {
    let file = format!("sql/{folder}/{name}.sql");
    if Path::new(env!("CARGO_WORKSPACE_DIR")).join(&file).exists() {
        format!("[`{name}`](../{file})")
    } else {
        format!("`{name}`")
    }
}

/// Formats declarations as people write them: `label text = null` for `label text DEFAULT NULL::text`.
fn format_declarations(printed: &str) -> String {
    if printed.is_empty() {
        return "none".to_owned();
    }
    let implied = Regex::new(r"::\w+(\[\])?|\bIN ").unwrap();
    let text = printed.replace("timestamp with time zone", "timestamptz");
    let text = implied.replace_all(&text, "").replace(" DEFAULT ", " = ");
    format!("`{}`", text.to_lowercase())
}

#[tokio::test]
async fn every_public_function_and_view_is_on_the_page() {
    let backend = Backend::postgres().await;
    let pool = backend.pool();
    let mut functions = String::from("| function | arguments | result |\n| --- | --- | --- |\n");
    let mut views = String::from("| view | columns |\n| --- | --- |\n");
    for (name, folder) in public_names() {
        let link = source_link(name, folder);
        let query = sqlx::query_as(SIGNATURES_QUERY).bind(name);
        let signatures: Vec<(String, Option<String>, bool)> = query.fetch_all(&pool).await.unwrap();
        if signatures.is_empty() {
            let query = sqlx::query_scalar(COLUMNS_QUERY).bind(name);
            let columns: Vec<String> = query.fetch_all(&pool).await.unwrap();
            assert!(!columns.is_empty(), "the schema has no function or view {name}");
            views += &format!("| {link} | {} |\n", format_declarations(&columns.join(", ")));
        }
        for (arguments, result, is_granted) in signatures {
            let restriction = if is_granted { "" } else { " (owner)" };
            let arguments = format_declarations(&arguments);
            let result = result
                .as_deref()
                .map_or_else(|| "procedure".to_owned(), format_declarations);
            functions += &format!("| {link}{restriction} | {arguments} | {result} |\n");
        }
    }
    assert_up_to_date("docs/sql.md", "signatures", &functions);
    assert_up_to_date("docs/sql.md", "views", &views);
}
