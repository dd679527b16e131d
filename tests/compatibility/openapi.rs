//! The gateway has the routes and fields of a release.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{BASELINES, Baseline};

/// The keys of an object, the texts in a list, or the text itself.
fn names(value: &Value) -> BTreeSet<String> {
    match value {
        Value::Object(object) => object.keys().cloned().collect(),
        Value::Array(list) => list.iter().flat_map(names).collect(),
        Value::String(text) => BTreeSet::from([text.clone()]),
        _ => BTreeSet::new(),
    }
}

fn parameters(operation: &Value, is_required: bool) -> BTreeSet<String> {
    let all = operation["parameters"].as_array().into_iter().flatten();
    all.filter(|one| !is_required || one["required"] == true)
        .map(|one| format!("{} {}", one["in"], one["name"]))
        .collect()
}

/// Returns the types of problems in the descriptions of the responses: `` `lock-held`: ... ``.
fn problems(operation: &Value) -> BTreeSet<String> {
    let statuses = names(&operation["responses"]).into_iter();
    let problems = statuses.flat_map(|status| {
        let text = operation["responses"][&status]["description"]
            .as_str()
            .unwrap_or_default();
        let names = text.split('`').skip(1).step_by(2);
        names.map(|name| format!("{status} {name}")).collect::<Vec<_>>()
    });
    problems.collect()
}

#[derive(Default)]
struct Comparison(Vec<String>);

impl Comparison {
    fn is_subset(&mut self, at: &str, some: BTreeSet<String>, all: BTreeSet<String>) {
        self.0
            .extend(some.difference(&all).map(|name| format!("{at}: {name}")));
    }
}

#[test]
fn routes_and_fields_are_still_there() {
    BASELINES.into_iter().for_each(compare_with);
}

fn compare_with(baseline: Baseline) {
    let then: Value = serde_json::from_str(&baseline.read("openapi.json")).unwrap();
    let now: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    let mut broken = Comparison::default();
    for path in names(&then["paths"]) {
        for method in names(&then["paths"][&path]) {
            let [then, now] = [&then, &now].map(|api| &api["paths"][&path][&method]);
            let at = |what: &str| format!("{method} {path} lacks {what}");
            broken.is_subset(
                &at("the parameter"),
                parameters(then, false),
                parameters(now, false),
            );
            broken.is_subset(
                &format!("{method} {path} requires"),
                parameters(now, true),
                parameters(then, true),
            );
            let body = |api: &Value| names(&api["requestBody"]["content"]);
            broken.is_subset(&at("the content type"), body(then), body(now));
            broken.is_subset(
                &at("the status"),
                names(&then["responses"]),
                names(&now["responses"]),
            );
            for status in names(&then["responses"]) {
                for part in ["content", "headers"] {
                    let part = |api: &Value| names(&api["responses"][&status][part]);
                    broken.is_subset(&at(&status), part(then), part(now));
                }
            }
            broken.is_subset(&at("the problem"), problems(then), problems(now));
        }
    }
    for schema in names(&then["components"]["schemas"]) {
        let [then, now] = [&then, &now].map(|api| &api["components"]["schemas"][&schema]);
        broken.is_subset(
            &format!("{schema} lacks"),
            names(&then["properties"]),
            names(&now["properties"]),
        );
        broken.is_subset(
            &format!("{schema} lacks"),
            names(&then["enum"]),
            names(&now["enum"]),
        );
        // A client may leave out what it could leave out, and finds what it always found.
        let is_request = schema.ends_with("Request") || schema == "Operation";
        let (some, all) = if is_request { (now, then) } else { (then, now) };
        let at = format!("{schema}: the other side requires");
        broken.is_subset(&at, names(&some["required"]), names(&all["required"]));
        // A client sends the types of then, and understands only these.
        for field in names(&then["properties"]) {
            let [then, now] = [then, now].map(|schema| &schema["properties"][&field]["type"]);
            let (some, all) = if is_request { (then, now) } else { (now, then) };
            if !some.is_null() && !all.is_null() {
                let at = format!("{schema}.{field} was {then}, and is {now}");
                broken.is_subset(&at, names(some), names(all));
            }
        }
    }
    assert!(broken.0.is_empty(), "{}", broken.0.join("\n"));
}
