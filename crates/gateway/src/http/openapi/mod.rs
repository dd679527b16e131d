//! The OpenAPI description, made from the routes and the problem types.
//!
//! Each route is registered together with its description. This file adds the parts that the macros cannot
//! express.
//!
//! Code generators must translate every schema, and `tests/run/generated-clients` runs them. So the
//! bodies of writes of rows are untyped: their shape depends on the request, and a generated client that
//! cannot tell the alternatives apart reports an error for a write that has committed. And no pattern has an
//! escape above ASCII, which Ruby cannot load.

pub(super) mod parameters;
pub(super) mod responses;

use std::sync::Arc;

use fencegate::{client::ProblemDetails, internal::api::bodies::WrittenRow};
use serde_json::{Map, Value, json};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;

use super::Gateway;
use crate::store::WrittenRows;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "fencegate",
        description = "Leases with fencing tokens, and records and rows that refuse stale writers. Errors other than 429 are problems (RFC 9457) with a stable \
                       `type`. Later versions may add types, so treat an unknown one by its status.",
    ),
    tags(
        (name = "leases", description = "Acquire, renew and release leases"),
        (name = "fences", description = "Fences, their holders and their current tokens"),
        (name = "records", description = "Fenced writes, and reads"),
        (name = "rows", description = "Fenced writes and reads of rows in the tables of `--table`, and calls of `--function`"),
        (name = "monitoring", description = "Refused writes, events, health and metrics"),
    ),
    servers((url = "/")),
    components(schemas(ProblemDetails, WrittenRow, WrittenRows)),
)]
struct ApiDescription;

/// A router with the common parts of the description.
pub(super) fn router() -> OpenApiRouter<Arc<Gateway>> {
    OpenApiRouter::with_openapi(ApiDescription::openapi())
}

/// Returns the whole description of these routes.
pub(super) fn to_json(routes: OpenApiRouter<Arc<Gateway>>) -> String {
    // Serializing plain fields cannot fail.
    let mut api = serde_json::to_value(routes.into_openapi()).unwrap_or_default();
    complete(&mut api);
    open_free_form_objects(&mut api);
    format!("{api:#}\n")
}

fn complete(api: &mut Value) {
    // The package's author is no contact for a gateway.
    if let Some(info) = api["info"].as_object_mut() {
        info.remove("contact");
    }
    // Describe a record's value as bytes, and not as a list of numbers.
    let record = &mut api["paths"]["/v1/fences/{fence}/records/{*key}"];
    let bytes = json!({"schema": {"type": "string", "format": "binary"}});
    record["put"]["requestBody"]["content"]["application/octet-stream"] = bytes.clone();
    record["get"]["responses"]["200"]["content"] = json!({"application/octet-stream": bytes, "*/*": bytes});
    add_head_request(record, "headRecord", "Read the version and the type of a record");
    let row = &mut api["paths"]["/v1/fences/{fence}/tables/{table}/{*key}"];
    add_head_request(row, "headRow", "Read the version of a row");
    let insert = &mut api["paths"]["/v1/fences/{fence}/tables/{table}"]["post"];
    let line = json!({"type": "object", "description": "Values by the names of their columns"});
    insert["requestBody"]["content"]["application/x-ndjson"] = json!({"schema": line});
    // These bodies may be left out. With a `null` alternative, a generated Python client fails to do that.
    for method in ["post", "put"] {
        let body = &mut api["paths"]["/v1/fences/{fence}/lease"][method]["requestBody"];
        let schema = &mut body["content"]["application/json"]["schema"];
        *schema = schema["oneOf"][0].take();
    }
    let call = &mut api["paths"]["/v1/fences/{fence}/functions/{function}"]["post"];
    call["requestBody"]["content"]["application/json"]["schema"] = json!({});
    // Link the response of an acquisition to the requests that use its token. With `limit`, the lease
    // has another fence than the request.
    let use_token = |operation| {
        let parameters =
            json!({"path.fence": "$response.body#/fence", "header.Fencing-Token": "$response.body#/token"});
        json!({"operationId": operation, "parameters": parameters})
    };
    let operations = [
        "renewLease",
        "releaseLease",
        "checkToken",
        "writeRecords",
        "putRecord",
        "patchRecord",
        "deleteRecord",
        "insertRow",
        "putRow",
        "patchRow",
        "deleteRow",
        "callFunction",
    ];
    let links: Map<_, _> = operations
        .map(|operation| (operation.to_owned(), use_token(operation)))
        .into_iter()
        .collect();
    api["paths"]["/v1/fences/{fence}/lease"]["post"]["responses"]["201"]["links"] = links.into();
    api["components"]["securitySchemes"] = json!({
        "bearer": {
            "type": "http", "scheme": "bearer",
            "description": "An API key from `fencegate key new`, or a JSON Web Token, if the gateway is configured for them",
        },
        "certificate": {"type": "mutualTLS", "description": "A TLS client certificate, if the gateway is configured for them"},
    });
    let Some(paths) = api["paths"].as_object_mut() else {
        return;
    };
    for operation in paths
        .values_mut()
        .filter_map(Value::as_object_mut)
        .flat_map(Map::values_mut)
    {
        operation["security"] = if operation["responses"]["401"].is_object() {
            // The empty alternative is for gateways without authentication.
            json!([{"bearer": []}, {"certificate": []}, {}])
        } else {
            json!([])
        };
    }
    // Remove the `*`, which is the router's syntax for a parameter that may contain slashes.
    *paths = std::mem::take(paths)
        .into_iter()
        .map(|(path, item)| (path.replace("{*", "{"), item))
        .collect();
}

/// States that an object without listed properties may have any. Otherwise TypeScript lets it have none.
fn open_free_form_objects(part: &mut Value) {
    match part {
        Value::Array(items) => items.iter_mut().for_each(open_free_form_objects),
        Value::Object(members) => {
            let kind = members.get("type").unwrap_or(&Value::Null);
            let is_object = kind == "object" || *kind == json!(["object", "null"]);
            if is_object && !members.contains_key("properties") {
                members.entry("additionalProperties").or_insert(json!(true));
            }
            members.values_mut().for_each(open_free_form_objects);
        }
        _ => {}
    }
}

/// Describes HEAD, which axum serves as a GET without the body.
fn add_head_request(path: &mut Value, operation_id: &str, summary: &str) {
    let mut head = path["get"].clone();
    head["operationId"] = json!(operation_id);
    head["summary"] = json!(summary);
    for response in head["responses"]
        .as_object_mut()
        .into_iter()
        .flat_map(Map::values_mut)
    {
        if let Some(response) = response.as_object_mut() {
            response.remove("content");
        }
    }
    path["head"] = head;
}
