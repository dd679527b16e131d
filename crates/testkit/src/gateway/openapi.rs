//! Compares every response that a test receives with the description of the API.

use std::sync::LazyLock;

use reqwest::Method;
use serde_json::Value;

use super::HttpResponse;

static API_DESCRIPTION: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("../../../../docs/openapi.json")).unwrap());

/// Returns the description of a path: of the template with the fewest parameters that matches.
fn find_path(path: &str) -> Option<&'static Value> {
    let matches = |template: &str| {
        let (mut parts, mut names) = (path.split('/'), template.split('/'));
        loop {
            match (parts.next(), names.next()) {
                (Some(part), Some("{key}")) => return !part.is_empty() || parts.next().is_some(),
                (Some(part), Some(name)) if part == name || (name.starts_with('{') && !part.is_empty()) => {}
                (None, None) => return true,
                _ => return false,
            }
        }
    };
    let paths = API_DESCRIPTION["paths"].as_object().unwrap().iter();
    let matching = paths.filter(|(template, _)| matches(template));
    let closest = matching.min_by_key(|(template, _)| template.matches('{').count());
    closest.map(|(_, item)| item)
}

/// Checks that the description has the response's status, and the type of its problem.
#[track_caller]
pub fn assert_described(method: &Method, path: &str, response: &HttpResponse) {
    let Some(item) = find_path(path) else { return };
    let operation = match &item[method.as_str().to_lowercase()] {
        Value::Null if method == Method::HEAD => &item["get"],
        operation => operation,
    };
    if operation.is_null() {
        assert!(
            response.status == 405 || method == Method::OPTIONS,
            "{method} {path} is not described: {response:?}"
        );
        return;
    }
    let described = &operation["responses"][response.status.to_string()]["description"];
    let description = described.as_str();
    let description =
        description.unwrap_or_else(|| panic!("{method} {path} has no such response: {response:?}"));
    if response.header("content-type") == Some("application/problem+json") && !response.body.is_empty() {
        let problem = response.json();
        let name = problem["type"].as_str().unwrap().rsplit(':').next().unwrap();
        assert!(
            description.contains(&format!("`{name}`")),
            "{method} {path} has no such problem: {response:?}"
        );
    }
}
