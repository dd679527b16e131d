//! docs/clients/http.md and docs/clients/rows.md: their requests have the responses on the page, and no route
//! is missing there. docs/reference/routes.md: its tables of problem types and list parameters are up to
//! date.

use std::collections::{BTreeMap, BTreeSet};

use fencegate::internal::handler::problem::types::PROBLEM_TYPES;
use regex::Regex;
use serde_json::Value;
use testkit::{Backend, manual::assert_up_to_date};

use super::run;
use crate::terminal::Terminal;

const HTTP_PAGE: &str = include_str!("../../../../../docs/clients/http.md");
const ROWS_PAGE: &str = include_str!("../../../../../docs/clients/rows.md");
const ROUTES_PAGE: &str = include_str!("../../../../../docs/reference/routes.md");

/// Returns the operations in the description of the API: method, route, and operation.
fn operations(description: &Value) -> impl Iterator<Item = (String, &String, &Value)> {
    let paths = description["paths"].as_object().unwrap().iter();
    paths.flat_map(|(route, methods)| {
        let methods = methods.as_object().unwrap().iter();
        methods.map(move |(method, operation)| (method.to_uppercase(), route, operation))
    })
}

fn description() -> Value {
    serde_json::from_str(include_str!("../../../../../docs/openapi.json")).unwrap()
}

#[tokio::test]
async fn every_request_has_the_response_on_the_page() {
    let terminal = Terminal::with_gateway(&["--allow-force-release"]).await;
    let page = HTTP_PAGE.replace(share_section(), "");
    run_page(&page, &terminal, |operation| !needs_postgres(operation));
}

#[tokio::test]
async fn every_request_for_rows_has_the_response_on_the_page() {
    let block = |start: &str| {
        ROWS_PAGE
            .split(start)
            .nth(1)
            .unwrap()
            .split("```")
            .next()
            .unwrap()
    };
    let backend = Backend::postgres().await;
    backend.session().await.must(block("```sql\n")).await;
    let flags: Vec<_> = block("--store \"$DATABASE_URL\"").split_whitespace().collect();
    let terminal = Terminal::with_gateway_on(&backend.url, &flags).await;
    run_page(
        &format!("{ROWS_PAGE}{}", share_section()),
        &terminal,
        needs_postgres,
    );
}

/// Returns the only section of the HTTP page whose commands need Postgres.
fn share_section() -> &'static str {
    let (_, rest) = HTTP_PAGE.split_once("### Share fences among workers").unwrap();
    rest.split_once("\n#").unwrap().0
}

fn needs_postgres(operation: &Value) -> bool {
    operation["tags"][0] == "rows" || operation["operationId"] == "share"
}

/// Runs the commands of a page, and checks that they request all operations that belong on it.
fn run_page(page: &str, terminal: &Terminal, belongs: impl Fn(&Value) -> bool) {
    run(
        page,
        terminal,
        "http://127.0.0.1:7411",
        terminal.variable("FENCEGATE_GATEWAY"),
    );
    let metrics = terminal.run("curl -s $FENCEGATE_GATEWAY/metrics | grep ^fencegate_http_requests_total");
    let metrics = metrics.replace("{*key}", "{key}");
    for (method, route, operation) in operations(&description()) {
        if !belongs(operation) {
            continue;
        }
        let labels = [format!("route={route:?}"), format!("method={method:?}")];
        let is_requested = |line: &str| labels.iter().all(|label| line.contains(label));
        assert!(metrics.lines().any(is_requested), "{method} {route} is missing");
    }
}

#[test]
fn every_problem_is_on_the_page() {
    // The description of a response names its problems: "`token-stale`: Another client has the fence."
    let name = Regex::new("(`[a-z-]+`): [A-Z]").unwrap();
    let mut problems = BTreeSet::new();
    for (_, _, operation) in operations(&description()) {
        let text = operation["responses"].to_string();
        problems.extend(name.captures_iter(&text).map(|name| name[1].to_owned()));
    }
    assert!(problems.len() > 30, "{problems:?}");
    for problem in problems {
        assert!(ROUTES_PAGE.contains(&problem), "{problem}");
    }
}

#[test]
fn table_of_problem_types_is_up_to_date() {
    let mut groups: BTreeMap<(u16, bool), Vec<String>> = BTreeMap::new();
    for problem in PROBLEM_TYPES {
        let group = (problem.status.as_u16(), problem.is_retryable);
        let name = format!("`{}`", problem.name);
        groups.entry(group).or_default().push(name);
    }
    let mut table = String::from("| status | retryable | names |\n| --- | --- | --- |\n");
    for ((status, is_retryable), names) in groups {
        let retryable = if is_retryable { "yes" } else { "no" };
        table += &format!("| {status} | {retryable} | {} |\n", names.join(", "));
    }
    assert_up_to_date("docs/reference/routes.md", "problem types", &table);
}

#[test]
fn table_of_list_parameters_is_up_to_date() {
    let api = description();
    let operation = &api["paths"]["/v1/fences/{fence}/tables/{table}"]["get"];
    let mut table = String::from("| parameter | meaning |\n| --- | --- |\n");
    for parameter in operation["parameters"].as_array().unwrap() {
        // The object stands for the filters, which have the names of their columns.
        if parameter["in"] == "query" && parameter["schema"]["type"] != "object" {
            let name = parameter["name"].as_str().unwrap();
            let meaning = parameter["description"].as_str().unwrap().replace('\n', " ");
            table += &format!("| `{name}` | {meaning} |\n");
        }
    }
    assert_up_to_date("docs/reference/routes.md", "list parameters", &table);
}
