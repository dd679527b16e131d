//! Rows of the user's tables, and calls of the user's functions, in Postgres.
//!
//! A write enters its fence as any program does, and runs with the role's own settings. So defaults,
//! triggers, grants and row security apply as to any writer.

mod builder;
mod bulk;
mod call;
mod catalog;
mod completion;
mod failure;
mod fence_check;
mod generated_fence;
mod list;
mod read;
mod single;
mod sort_order;
mod types;

use std::collections::BTreeMap;

pub(super) use self::{
    bulk::PreparedBulk,
    catalog::{Catalog, Definitions},
    failure::classify,
    list::ListRequest,
    read::ReadRequest,
};
use super::request::{
    request_session::RequestSession,
    statement::{Parameters, enter_fences},
};
use crate::store::{RowKey, StoreError, Transaction};

/// Runs the checks and triggers that wait for the commit, so that later statements see what they do.
pub(super) const FIRE_DEFERRED_TRIGGERS: &str = "set constraints all immediate";

/// Writes the rows of one transaction, or calls its function. After an error the caller rolls back.
pub(super) struct RowWriter<'a> {
    session: &'a mut RequestSession,
    definitions: &'a Definitions,
    transaction: &'a Transaction,
    /// Whether the open transaction has entered its fences.
    has_entered: bool,
    /// By table and key, for the last write of each row.
    rereads: BTreeMap<(&'a str, RowKey), Reread>,
}

/// Expressions without parameters that read a written row again, after its triggers. They are null if the row
/// is gone, and reject the request if it is under another fence.
pub(super) struct Reread {
    /// The index of the operation.
    pub(super) index: usize,
    pub(super) version: String,
    pub(super) json: Option<String>,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(
        session: &'a mut RequestSession,
        definitions: &'a Definitions,
        transaction: &'a Transaction,
        has_entered: bool,
    ) -> Self {
        Self {
            session,
            definitions,
            transaction,
            has_entered,
            rereads: BTreeMap::new(),
        }
    }

    pub(super) fn into_rereads(self) -> Vec<Reread> {
        self.rereads.into_values().collect()
    }

    /// Returns the condition with which the next statement enters the fences, if it has to.
    fn enter_condition(&mut self, parameters: &mut Parameters) -> String {
        if self.has_entered {
            return "true".into();
        }
        self.has_entered = self.session.is_in_transaction();
        enter_fences(parameters, self.transaction)
    }

    /// Enters the fences of the open transaction in a statement of its own.
    async fn enter(&mut self) -> Result<(), StoreError> {
        if !self.has_entered {
            let mut parameters = Parameters::default();
            let enter = self.enter_condition(&mut parameters);
            let statement = parameters.finish(format!("select {enter}"));
            self.session.fetch(statement.query()).await.map_err(classify)?;
        }
        Ok(())
    }
}
