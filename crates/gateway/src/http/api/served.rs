//! The list of the tables and functions that the gateway serves.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use fencegate::FenceName;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};
use utoipa::ToSchema;

use super::fences::uncached;
use crate::{
    http::{Gateway, auth::*, extract::*, openapi::*},
    store::{FenceSource, FunctionFence, Served, Table, TableFence},
};

#[derive(Serialize, ToSchema)]
struct ServedList {
    tables: Vec<ServedTable>,
    functions: Vec<ServedFunction>,
}

/// Without `fence` and `fence_column`, the table's protection names its fence, and could not be read.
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
    /// What precedes the column's value in the fence: with `tenant:`, the value 7 has the fence `tenant:7`.
    #[serde(skip_serializing_if = "Option::is_none")]
    fence_prefix: Option<String>,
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
    /// What precedes the argument's value in the fence.
    #[serde(skip_serializing_if = "Option::is_none")]
    fence_prefix: Option<String>,
}

/// List the served tables and functions
///
/// A client sees those of the fences that it may read. If a column or an argument names the fence, it needs
/// that right on any fence with its prefix.
#[utoipa::path(
    get, path = "/v1/served", operation_id = "listServed", tag = "rows",
    responses((status = 200, description = "The tables and functions", body = ServedList), responses::Served),
)]
pub(super) async fn list(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    NoQuery: NoQuery,
) -> Response {
    let may_see = |fence: Option<&FenceName>, source: Option<&FenceSource>| match (fence, source) {
        (Some(fence), _) => client.has(Right::Read, fence),
        (_, Some(source)) => !client.rights().fences(Right::Read, &source.prefix).is_empty(),
        (None, None) => client.rights().include_all_fences(Right::Read),
    };
    let deadline = Instant::now() + gateway.config.probe_timeout;
    let mut tables = Vec::new();
    for table in &gateway.config.tables {
        let known = fence_of(&gateway, table, deadline).await;
        let (fence, source) = split(known.as_ref());
        if may_see(fence, source) {
            let (fence, source) = split(known.as_ref().or(table.fence.as_ref()));
            tables.push(ServedTable {
                name: table.name.clone(),
                fence: fence.map(FenceName::to_string),
                fence_column: source.map(|source| source.name.clone()),
                fence_prefix: source.and_then(prefix),
                read_only: table.key.is_some(),
            });
        }
    }
    let functions = gateway.config.functions.iter().filter_map(|function| {
        let (fence, source) = match &function.fence {
            FunctionFence::Fixed(fence) => (Some(fence), None),
            FunctionFence::Argument(source) => (None, Some(source)),
        };
        may_see(fence, source).then(|| ServedFunction {
            name: function.name.clone(),
            fence: fence.map(FenceName::to_string).unwrap_or_default(),
            fence_argument: source.map(|source| source.name.clone()),
            fence_prefix: source.and_then(prefix),
        })
    });
    uncached(ServedList {
        tables,
        functions: functions.collect(),
    })
}

/// Returns the fence of a table. If `--table` leaves a part of it out, that part is read from the table's
/// protection. Returns `None` if the database does not tell it before the deadline.
async fn fence_of(gateway: &Gateway, table: &Table, deadline: Instant) -> Option<TableFence> {
    let (fence, source) = split(table.fence.as_ref());
    if fence.is_some() || source.and_then(prefix).is_some() {
        return table.fence.clone();
    }
    if Instant::now() >= deadline {
        return None;
    }
    let outline = timeout_at(deadline, gateway.store.outline(Served::Table(table))).await;
    outline.ok()?.ok()?.fence
}

fn split(fence: Option<&TableFence>) -> (Option<&FenceName>, Option<&FenceSource>) {
    match fence {
        Some(TableFence::Fixed(fence)) => (Some(fence), None),
        Some(TableFence::Column(source)) => (None, Some(source)),
        None => (None, None),
    }
}

fn prefix(source: &FenceSource) -> Option<String> {
    (!source.prefix.is_empty()).then(|| source.prefix.clone())
}
