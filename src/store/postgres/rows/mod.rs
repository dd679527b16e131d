//! Rows of the user's tables, and calls of the user's functions, in Postgres.
//!
//! A write enters its fence as any program does, and runs with the role's own settings. So defaults,
//! triggers, grants and row security apply as to any writer.

mod builder;
mod bulk;
mod call;
mod catalog;
mod commit;
mod completion;
mod defaults;
mod failure;
mod fence_check;
mod generated_fence;
mod list;
mod read;
mod read_token;
mod returned_row;
mod single;
mod sort_order;
mod types;

use std::collections::BTreeMap;

use self::{bulk::Bulk, failure::classify};
pub(super) use self::{
    bulk::{BEGIN_BULK, PreparedBulk},
    catalog::{Catalog, Definitions},
    list::ListRequest,
    read::ReadRequest,
};
use super::request::{
    idempotency::RequestKey,
    request_session::RequestSession,
    statement::{Parameters, enter_fences},
};
use crate::store::{RowKey, Transaction};

/// Runs the checks and triggers that wait for the commit, so that later statements see what they do.
const FIRE_DEFERRED_TRIGGERS: &str = "set constraints all immediate";

/// Writes the rows of one transaction, calls its functions, and commits. After an error the caller rolls
/// back.
pub(super) struct RowWriter<'a> {
    session: &'a mut RequestSession,
    definitions: &'a Definitions,
    transaction: &'a Transaction,
    /// Whether the open transaction has entered its fences.
    has_entered: bool,
    /// By table and key, for the last write of each row.
    rereads: BTreeMap<(&'a str, RowKey), Reread>,
    /// Kept to find the row that a deferred constraint rejects.
    written_bulk: Option<Bulk<'a>>,
    statement_key: Option<&'a RequestKey<'a>>,
}

/// Expressions without parameters that read a written row again, after its triggers. They are null if the row
/// is gone, and reject the request if it is under another fence.
struct Reread {
    /// The index of the operation.
    index: usize,
    version: String,
    json: Option<String>,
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
            written_bulk: None,
            statement_key: None,
        }
    }

    /// Lets the statement of the request's only row claim this key, and store the answer.
    pub(super) fn store_key_in_statement(&mut self, key: Option<&'a RequestKey<'a>>) {
        self.statement_key = key;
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
    async fn enter(&mut self) -> Result<(), sqlx::Error> {
        if !self.has_entered {
            let mut parameters = Parameters::default();
            let enter = self.enter_condition(&mut parameters);
            let statement = parameters.finish(format!("select {enter}"));
            self.session.fetch(statement.query()).await?;
        }
        Ok(())
    }
}
