//! The OpenAPI description: complete, and the same as `docs/openapi.json`.

use std::collections::BTreeSet;

use fencegate::internal::handler::problem::types::PROBLEM_TYPES;
use fencegate_gateway::http::OPENAPI_JSON;
use serde_json::{Value, json};

use crate::in_process_gateway::sqlite_client;

/// Returns method, path and description of all requests.
fn operations() -> Vec<(String, String, Value)> {
    let api: Value = serde_json::from_str(&OPENAPI_JSON).unwrap();
    let paths = api["paths"].as_object().unwrap().iter();
    let operations = paths.flat_map(|(path, item)| {
        let methods = item.as_object().unwrap().iter();
        methods.map(move |(method, operation)| (method.clone(), path.clone(), operation.clone()))
    });
    operations.collect()
}

#[test]
fn committed_description_is_up_to_date() {
    let generated = concat!(env!("CARGO_WORKSPACE_DIR"), "/target/openapi.json");
    std::fs::write(generated, &*OPENAPI_JSON).unwrap();
    let is_same = *OPENAPI_JSON == include_str!("../../../docs/openapi.json");
    assert!(
        is_same,
        "docs/openapi.json is out of date: cp target/openapi.json docs/"
    );
}

#[test]
fn every_problem_type_is_documented() {
    let mut documented = BTreeSet::new();
    for (_, _, operation) in operations() {
        for (status, response) in operation["responses"].as_object().unwrap() {
            let description = response["description"].as_str().unwrap();
            for problem in PROBLEM_TYPES {
                if description.contains(&format!("`{}`", problem.name)) {
                    assert_eq!(status, problem.status.as_str(), "{}", problem.name);
                    documented.insert(problem.name);
                }
            }
        }
    }
    // No documented request has these answers.
    documented.extend(["route-not-found", "method-not-allowed"]);
    assert_eq!(
        documented,
        PROBLEM_TYPES.iter().map(|problem| problem.name).collect()
    );
}

#[test]
fn operations_are_complete() {
    let mut ids = BTreeSet::new();
    for (method, path, operation) in operations() {
        let id = operation["operationId"].as_str().unwrap();
        assert!(ids.insert(id.to_owned()), "{id} occurs twice");
        assert!(operation["summary"].is_string(), "{method} {path}");
        assert_eq!(
            operation["tags"].as_array().map(Vec::len),
            Some(1),
            "{method} {path}"
        );
        let needs_credentials = path.starts_with("/v1/") || path == "/metrics";
        assert_eq!(
            operation["responses"]["401"].is_object(),
            needs_credentials,
            "{method} {path}"
        );
        assert_eq!(
            operation["security"] != json!([]),
            needs_credentials,
            "{method} {path}"
        );
    }
}

/// With such an alternative, openapi-python-client generates a client that cannot leave the body out.
#[test]
fn optional_bodies_have_no_null_alternative() {
    let mut optional = Vec::new();
    for (method, path, operation) in operations() {
        let body = &operation["requestBody"];
        if body.is_object() && body["required"] != true {
            let schema = &body["content"]["application/json"]["schema"];
            assert!(
                schema["$ref"].is_string() || *schema == json!({}),
                "{method} {path}: {schema}"
            );
            optional.push(operation["operationId"].clone());
        }
    }
    assert_eq!(optional, ["callFunction", "acquireLease", "renewLease"]);
}

/// Returns the JSON pointers of all objects in a part of a description.
fn objects(pointer: &str, part: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match part {
        Value::Object(members) => {
            let members = members.iter();
            members
                .map(|(name, value)| (name.replace('/', "~1"), value))
                .collect()
        }
        Value::Array(items) => (0..).map(|index: usize| index.to_string()).zip(items).collect(),
        _ => Vec::new(),
    };
    let mut found = Vec::from_iter(part.is_object().then(|| pointer.to_owned()));
    for (name, child) in children {
        found.extend(objects(&format!("{pointer}/{name}"), child));
    }
    found
}

/// `tests/run/generated-clients` gives the description to the generators.
#[tokio::test]
async fn both_paths_serve_a_description_that_generators_can_translate() {
    let client = sqlite_client().await;
    let api = client.get("/openapi.json").await.json();
    assert!(api == client.get("/openapi-portable.json").await.json());

    for pointer in objects("", &api) {
        let object = api.pointer(&pointer).unwrap();
        assert!(object["anyOf"].is_null(), "{pointer}");
        if let Some(target) = object["$ref"].as_str() {
            assert!(api.pointer(&target[1..]).is_some(), "{pointer}: {target}");
        }
        let pattern = object["pattern"].as_str().unwrap_or_default();
        assert!(
            !pattern.contains(r"\x8") && !pattern.contains(r"\x9"),
            "{pointer}"
        );
    }

    // The shape of these bodies depends on the request, so only their descriptions name it.
    let (table, row) = (
        "/v1/fences/{fence}/tables/{table}",
        "/v1/fences/{fence}/tables/{table}/{key}",
    );
    for (path, method, status, shapes) in [
        (table, "post", "200", &["`WrittenRows`", "array"][..]),
        (
            table,
            "post",
            "201",
            &["`WrittenRow`", "`WrittenRows`", "object", "array"],
        ),
        (row, "put", "200", &["`WrittenRow`", "object"]),
        (row, "put", "201", &["`WrittenRow`", "object"]),
        (row, "patch", "200", &["`WrittenRow`", "object"]),
    ] {
        let operation = &api["paths"][path][method];
        let response = &operation["responses"][status];
        for body in [&operation["requestBody"], response] {
            assert_eq!(
                body["content"]["application/json"]["schema"],
                json!({}),
                "{method} {path}"
            );
        }
        let description = response["description"].as_str().unwrap();
        assert!(
            shapes.iter().all(|shape| description.contains(shape)),
            "{description}"
        );
    }
    for name in ["WrittenRow", "WrittenRows"] {
        assert!(api["components"]["schemas"][name].is_object(), "{name}");
    }
}
