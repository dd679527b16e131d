//! The second read of a written row, which triggers and function calls may have changed. It gives the
//! response its final version and body, and rejects the request if a trigger has moved the row to another
//! fence.

use std::collections::BTreeMap;

use crate::{
    model::RowKey,
    session::{caller::Caller, statement::constant},
};

/// The reread for the last write of each row, keyed by table and row key.
pub(super) type Rereads<'a> = BTreeMap<(&'a str, RowKey), Reread>;

/// Queries without parameters, each with one value. It is null if the row is gone.
pub(super) struct Reread {
    /// The index of the operation.
    pub index: usize,
    /// For whom the row was written, if a policy may hide it from the transaction's other callers.
    pub caller: Option<Caller>,
    /// Whether only other operations can have changed the row. A function may also have changed the role or a
    /// setting. The queries can then fail, which must not fail a transaction that could commit.
    pub is_optional: bool,
    pub version: Option<String>,
    pub json: Option<String>,
}

impl Reread {
    /// Returns the expression that runs one of these queries. `callers` are all those whose settings the
    /// session may have by then.
    pub(super) fn expression(&self, query: &str, callers: &[&Caller]) -> String {
        let function = if self.is_optional { "try_reread" } else { "reread" };
        let settings = match &self.caller {
            Some(own) if callers.iter().any(|caller| *caller != own) => {
                own.statements(callers.iter().copied().find(|caller| caller.tenant.is_some())) + "; "
            }
            _ => String::new(),
        };
        format!("fencegate.{function}({})", constant(&(settings + query)))
    }
}
