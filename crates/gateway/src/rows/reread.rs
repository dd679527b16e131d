//! The second read of a written row, which triggers and function calls may have changed. It gives the
//! response its final version and body, and rejects the request if a trigger has moved the row to another
//! fence.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

use crate::{
    model::RowKey,
    session::{
        caller::Caller,
        statement::{Statement, constant, literal},
    },
};

/// The reread for the last write of each row, keyed by table and row key.
pub(super) type Rereads<'a> = BTreeMap<(&'a str, RowKey), Reread>;

pub(super) struct Reread {
    /// The index of the operation.
    pub index: usize,
    /// For whom the row was written, if a policy may hide it from the transaction's other callers.
    pub caller: Option<Caller>,
    /// Whether only other operations can have changed the row. A function may also have changed the role or a
    /// setting. The queries can then fail, which must not fail a transaction that could commit.
    pub is_optional: bool,
    pub version: Option<RereadQuery>,
    pub json: Option<RereadQuery>,
}

/// The arguments of `fencegate.reread`. The query has one value, and no row if the written one is gone.
pub(super) struct RereadQuery {
    statement: String,
    preparation: Option<String>,
    /// The expression for the statement's `$1`.
    parameter: String,
}

impl RereadQuery {
    /// Returns a query that each session plans only once.
    pub(super) fn prepared(query: Statement) -> Self {
        let (sql, values) = query.into_texts();
        let name = format!("fencegate_{}", hex::encode(&Sha256::digest(&sql)[..16]));
        let types = vec!["text"; values.len()].join(", ");
        let values = Vec::from_iter(values.iter().map(|value| literal(value.as_deref()))).join(", ");
        Self {
            statement: format!("execute {name} ({values})"),
            preparation: Some(format!("prepare {name} ({types}) as {sql}")),
            parameter: "null".into(),
        }
    }

    /// Returns a query that is planned each time, and whose `$1` is the value of this setting.
    pub(super) fn with_setting(statement: String, name: &str) -> Self {
        Self {
            statement,
            preparation: None,
            parameter: format!("pg_catalog.current_setting('{name}')"),
        }
    }
}

impl Reread {
    /// Returns the expression that runs one of these queries. `callers` are all those whose settings the
    /// session may have by then.
    pub(super) fn expression(&self, query: &RereadQuery, callers: &[&Caller]) -> String {
        let function = if self.is_optional { "try_reread" } else { "reread" };
        let settings = match &self.caller {
            Some(own) if callers.iter().any(|caller| *caller != own) => {
                own.statements(callers.iter().copied().find(|caller| caller.tenant.is_some())) + "; "
            }
            _ => String::new(),
        };
        let statement = constant(&(settings + &query.statement));
        let preparation = literal(query.preparation.as_deref());
        format!(
            "fencegate.{function}({statement}, {preparation}, {})",
            query.parameter
        )
    }
}
