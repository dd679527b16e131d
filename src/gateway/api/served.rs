//! The list of the tables and functions that the gateway serves.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use serde::Serialize;
use utoipa::ToSchema;

use super::fences::uncached;
use crate::{
    gateway::{Gateway, auth::*, extract::*, openapi::*},
    name::FenceName,
    store::{FunctionFence, TableFence},
};

#[derive(Serialize, ToSchema)]
struct ServedList {
    tables: Vec<ServedTable>,
    functions: Vec<ServedFunction>,
}

/// Without `fence` and `fence_column`, the table's protection names its fence.
#[derive(Serialize, ToSchema)]
struct ServedTable {
    /// Its name in paths.
    name: String,
    /// The fence that guards all rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    fence: Option<String>,
    /// The column that names the fence of each row.
    #[serde(skip_serializing_if = "Option::is_none")]
    fence_column: Option<String>,
    /// Whether it is served for reading only.
    read_only: bool,
}

#[derive(Serialize, ToSchema)]
struct ServedFunction {
    /// Its name in paths.
    name: String,
    /// The fence whose holder may call it. It is empty if there is a `fence_argument`.
    fence: String,
    /// The argument that gets the fence of the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    fence_argument: Option<String>,
}

/// List the served tables and functions
///
/// A client sees those of the fences that it may read. One without a fixed fence needs that right on all fences.
#[utoipa::path(
    get, path = "/v1/served", operation_id = "listServed", tag = "rows",
    responses((status = 200, description = "The tables and functions", body = ServedList), responses::Served),
)]
pub(super) async fn list(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    NoQuery: NoQuery,
) -> Response {
    let may_see = |fence: Option<&FenceName>| match fence {
        Some(fence) => client.has(Right::Read, fence),
        None => client.require_on_all(Right::Read).is_ok(),
    };
    let tables = gateway.config.tables.iter().filter_map(|table| {
        let (fence, fence_column) = match &table.fence {
            Some(TableFence::Fixed(fence)) => (Some(fence), None),
            Some(TableFence::Column(source)) => (None, Some(source.name.clone())),
            None => (None, None),
        };
        may_see(fence).then(|| ServedTable {
            name: table.name.clone(),
            fence: fence.map(FenceName::to_string),
            fence_column,
            read_only: table.key.is_some(),
        })
    });
    let functions = gateway.config.functions.iter().filter_map(|function| {
        let (fence, fence_argument) = match &function.fence {
            FunctionFence::Fixed(fence) => (Some(fence), None),
            FunctionFence::Argument(source) => (None, Some(source.name.clone())),
        };
        may_see(fence).then(|| ServedFunction {
            name: function.name.clone(),
            fence: fence.map(FenceName::to_string).unwrap_or_default(),
            fence_argument,
        })
    });
    uncached(ServedList {
        tables: tables.collect(),
        functions: functions.collect(),
    })
}
