//! The gateway has the routes, fields and problem types that the last release documented.
//!
//! A line of `http.txt` is a fact, such as `Lease always has: [fence, token]`. A later release may add names
//! to it, or remove names if it says "at most". The test writes today's facts to `target/tmp/http.txt`, for
//! the baseline of the next release.

use std::collections::{BTreeMap, BTreeSet};

use fencegate::internal::handler::problem::types::PROBLEM_TYPES;
use fencegate_gateway::http::OPENAPI_JSON;
use serde_json::Value;

use super::LAST_RELEASE;

type Facts = BTreeMap<String, BTreeSet<String>>;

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
        .map(|one| format!("{}:{}", one["in"], one["name"]).replace('"', ""))
        .collect()
}

fn add_route(facts: &mut Facts, route: &str, operation: &Value) {
    let mut add = |what: &str, names| facts.insert(format!("{route} {what}"), names);
    add("has the parameters", parameters(operation, false));
    add("requires at most", parameters(operation, true));
    add("accepts", names(&operation["requestBody"]["content"]));
    // `problems.txt` has the errors.
    let mut statuses = names(&operation["responses"]);
    statuses.retain(|status| status.as_str() < "400");
    for status in &statuses {
        let response = &operation["responses"][status];
        let parts = &names(&response["content"]) | &names(&response["headers"]);
        add(&format!("{status} has"), parts);
    }
    add("has the statuses", statuses);
}

fn add_schema(facts: &mut Facts, name: &str, schema: &Value) {
    // A client may send what it could send, and understands only what it got then.
    let (required, types) = if name.ends_with("Request") || name.ends_with("Operation") {
        ("requires at most", "may be")
    } else {
        ("always has", "is at most")
    };
    let fields = names(&schema["properties"]);
    facts.insert(format!("{name} has"), &fields | &names(&schema["enum"]));
    facts.insert(format!("{name} {required}"), names(&schema["required"]));
    for field in fields {
        let property = &schema["properties"][&field];
        if let Some(values) = property.get("enum") {
            facts.insert(format!("{name}.{field} has"), names(values));
        }
        if let Some(kind) = property.get("type") {
            facts.insert(format!("{name}.{field} {types}"), names(kind));
        }
    }
}

fn current_facts() -> Facts {
    let api: Value = serde_json::from_str(&OPENAPI_JSON).unwrap();
    let mut facts = Facts::new();
    for (path, methods) in api["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            add_route(&mut facts, &format!("{method} {path}"), operation);
        }
    }
    for (name, schema) in api["components"]["schemas"].as_object().unwrap() {
        add_schema(&mut facts, name, schema);
    }
    facts
}

fn still_holds(line: &str, facts: &Facts) -> bool {
    let (subject, list) = line.strip_suffix(']').unwrap().split_once(": [").unwrap();
    let then = list.split_terminator(", ").map(String::from).collect();
    match facts.get(subject) {
        Some(now) if subject.ends_with("at most") => now.is_subset(&then),
        Some(now) => now.is_superset(&then),
        // The field's type is now a reference. Another fact says that the field exists.
        None => subject.ends_with("may be") || subject.ends_with("is at most"),
    }
}

#[test]
fn routes_and_fields_are_still_there() {
    let facts = current_facts();
    let released = LAST_RELEASE.read("http.txt");
    let broken: Vec<_> = released
        .lines()
        .filter(|line| !still_holds(line, &facts))
        .collect();
    assert!(broken.is_empty(), "no longer true:\n{}", broken.join("\n"));

    let next_baseline: String = facts
        .into_iter()
        .filter(|(subject, names)| !names.is_empty() || subject.ends_with("at most"))
        .map(|(subject, names)| format!("{subject}: [{}]\n", Vec::from_iter(names).join(", ")))
        .collect();
    std::fs::write(concat!(env!("CARGO_TARGET_TMPDIR"), "/http.txt"), next_baseline).unwrap();
}

#[test]
fn problem_types_keep_their_names_and_statuses() {
    let current = PROBLEM_TYPES.iter();
    let current =
        Vec::from_iter(current.map(|problem| format!("{} {}", problem.status.as_str(), problem.name)));
    for problem in LAST_RELEASE.read("problems.txt").lines() {
        assert!(current.contains(&problem.to_owned()), "{problem} is gone");
    }
}
