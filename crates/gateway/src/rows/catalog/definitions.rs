//! The definitions of the tables and functions that one request uses.

use std::{collections::BTreeMap, sync::Arc};

use fencegate::FenceName;
use tokio::time::Instant;

use super::{FunctionDefinition, TableDefinition};
use crate::{
    model::{FenceSetting, Function, Operation, Served, Table},
    session::{caller::Caller, request_session::TimeSettings, runner::RequestContext},
};

/// The definitions of one request, by the names that requests use.
#[derive(Default, PartialEq)]
pub(crate) struct Definitions {
    pub(super) tables: BTreeMap<String, Arc<TableDefinition>>,
    pub(super) functions: BTreeMap<String, Arc<FunctionDefinition>>,
    pub(super) fence_setting: Option<FenceSetting>,
}

impl Definitions {
    pub(in crate::rows) fn table(&self, table: &Table) -> &TableDefinition {
        &self.tables[&table.name]
    }

    pub(in crate::rows) fn function(&self, function: &Function) -> &FunctionDefinition {
        &self.functions[&function.name]
    }

    /// Returns whether the catalog proves that an operation runs no code of the user's.
    pub(crate) fn is_plain(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Record(_) | Operation::Complete(_) => true,
            Operation::Row(row) => self.table(&row.table).is_plain_write(&row.change),
            Operation::Bulk(bulk) => self.table(&bulk.table).is_plain_bulk_write(bulk.resolution),
            Operation::Call(_) => false,
        }
    }

    /// Returns for whom an operation on a table or a function runs.
    pub(crate) fn caller(&self, client: &str, fence: &FenceName, served: Served<'_>) -> Caller {
        let tenant = self
            .prefix(served)
            .and_then(|prefix| fence.as_str().strip_prefix(prefix));
        Caller {
            client: client.to_owned(),
            fence: fence.clone(),
            tenant: self.fence_setting.clone().zip(tenant.map(str::to_owned)),
        }
    }

    /// Returns the prefix of a fence column or a fence argument, and `None` for a fixed fence.
    pub(super) fn prefix<'a>(&'a self, served: Served<'a>) -> Option<&'a str> {
        match served {
            Served::Table(table) => self.table(table).fence.prefix(),
            Served::Function(function) => function.fence.prefix(),
        }
    }

    pub(crate) fn has_citus(&self) -> bool {
        self.tables.values().any(|table| table.has_citus)
    }

    /// Returns the context of a request that uses these tables and functions.
    pub(crate) fn context<'a>(
        &'a self,
        fence: &'a str,
        caller: Option<Caller>,
        deadline: Instant,
    ) -> RequestContext<'a> {
        let names = self.tables.keys().chain(self.functions.keys());
        RequestContext {
            fence,
            names: names.map(String::as_str).collect(),
            caller,
            time_settings: self.time_settings(),
            deadline,
        }
    }

    /// Returns the session's time zone and date style, or `None` if the request uses no table and no
    /// function.
    fn time_settings(&self) -> Option<&TimeSettings> {
        let of_tables = self.tables.values().map(|table| &table.types);
        let mut types = of_tables.chain(self.functions.values().map(|function| &function.types));
        types.next().map(|types| &types.locale.time_settings)
    }
}
