//! The OpenAPI description, made from the routes and the problem types.
//!
//! Each route is registered together with its description. This file adds the parts that the macros cannot express.

pub(super) mod parameters;
pub(super) mod responses;

use std::sync::Arc;

use serde_json::{Map, Value, json};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;

use super::Gateway;
use crate::http_api::ProblemDetails;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "fencegate",
        description = "Leases with fencing tokens, and records and rows that refuse stale writers. Errors are problems (RFC 9457) with a stable \
                       `type`. Later versions may add types, so treat an unknown one by its status.",
    ),
    tags(
        (name = "leases", description = "Acquire, renew and release leases"),
        (name = "fences", description = "Fences, their holders and their current tokens"),
        (name = "records", description = "Fenced writes, and reads"),
        (name = "rows", description = "Fenced writes and reads of rows in the tables of `--table`"),
        (name = "monitoring", description = "Refused writes, events, health and metrics"),
    ),
    components(schemas(ProblemDetails)),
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
    format!("{api:#}\n")
}

fn complete(api: &mut Value) {
    // The package's author is no contact for a gateway.
    if let Some(info) = api["info"].as_object_mut() {
        info.remove("contact");
    }
    // Bytes, not a list of numbers.
    let record = &mut api["paths"]["/v1/fences/{fence}/records/{*key}"];
    record["put"]["requestBody"]["content"]["application/octet-stream"]["schema"] =
        json!({"type": "string", "format": "binary"});
    record["get"]["responses"]["200"]["content"]["*/*"] = json!({});
    add_head_request(record, "headRecord", "Read the version and the type of a record");
    let row = &mut api["paths"]["/v1/fences/{fence}/tables/{table}/{*key}"];
    add_head_request(row, "headRow", "Read the version of a row");
    // The requests that use the token of a lease.
    let use_token = |operation| {
        let parameters =
            json!({"path.fence": "$request.path.fence", "header.Fencing-Token": "$response.body#/token"});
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
        if operation["responses"]["401"].is_object() {
            // The empty alternative is for gateways without authentication.
            operation["security"] = json!([{"bearer": []}, {"certificate": []}, {}]);
        }
    }
    // The router's syntax for a parameter with slashes.
    *paths = std::mem::take(paths)
        .into_iter()
        .map(|(path, item)| (path.replace("{*", "{"), item))
        .collect();
}

/// Describes HEAD, which axum answers as GET without the body.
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
