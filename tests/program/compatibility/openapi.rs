//! The gateway has the routes and fields of a release.
//!
//! A line of `http.txt` is a fact, such as `Lease always has: [fence, token]`. A later release may add names to
//! it, or remove names if it says "at most". The test writes the facts that no baseline has yet to
//! `target/tmp/http.txt`, which becomes the next one.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::BASELINES;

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

/// Returns the media types, the headers, and the problems in the description: `` `lock-held`: ... ``.
fn parts_of(response: &Value) -> BTreeSet<String> {
    let description = response["description"].as_str().unwrap_or_default();
    let problems = description.split('`').skip(1).step_by(2).map(String::from);
    problems
        .chain(names(&response["content"]))
        .chain(names(&response["headers"]))
        .collect()
}

fn add_route(facts: &mut Facts, route: &str, operation: &Value) {
    let mut add = |what: &str, names| facts.insert(format!("{route} {what}"), names);
    add("has the parameters", parameters(operation, false));
    add("requires at most", parameters(operation, true));
    add("accepts", names(&operation["requestBody"]["content"]));
    add("has the statuses", names(&operation["responses"]));
    for status in names(&operation["responses"]) {
        add(
            &format!("{status} has"),
            parts_of(&operation["responses"][&status]),
        );
    }
}

fn add_schema(facts: &mut Facts, name: &str, schema: &Value) {
    // A client may send what it could send, and understands only what it got then.
    let (required, types) = if name.ends_with("Request") || name == "Operation" {
        ("requires at most", "may be")
    } else {
        ("always has", "is at most")
    };
    let fields = names(&schema["properties"]);
    facts.insert(format!("{name} has"), &fields | &names(&schema["enum"]));
    facts.insert(format!("{name} {required}"), names(&schema["required"]));
    for field in fields {
        if let Some(kind) = schema["properties"][&field].get("type") {
            facts.insert(format!("{name}.{field} {types}"), names(kind));
        }
    }
}

fn current_facts() -> Facts {
    let api: Value = serde_json::from_str(include_str!("../../../docs/openapi.json")).unwrap();
    let mut facts = Facts::new();
    for (path, methods) in api["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            add_route(&mut facts, &format!("{method} {path}"), operation);
        }
    }
    for (name, schema) in api["components"]["schemas"].as_object().unwrap() {
        add_schema(&mut facts, name, schema);
    }
    // Up to 0.1.14, this enum was a schema with a name.
    let kind = &api["components"]["schemas"]["RowOperation"]["properties"]["op"];
    facts.insert("RowOperationKind has".into(), names(&kind["enum"]));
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
    let released = BASELINES.map(|baseline| baseline.read("http.txt")).concat();
    let broken: Vec<_> = released
        .lines()
        .filter(|line| !still_holds(line, &facts))
        .collect();
    assert!(broken.is_empty(), "no longer true:\n{}", broken.join("\n"));

    let unreleased: String = facts
        .into_iter()
        .filter(|(subject, names)| !names.is_empty() || subject.ends_with("at most"))
        .map(|(subject, names)| format!("{subject}: [{}]\n", Vec::from_iter(names).join(", ")))
        .filter(|line| !released.lines().any(|old| old == line.trim_end()))
        .collect();
    std::fs::write(concat!(env!("CARGO_TARGET_TMPDIR"), "/http.txt"), unreleased).unwrap();
}
