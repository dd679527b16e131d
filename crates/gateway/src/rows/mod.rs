//! Rows of the user's tables, and calls of the user's functions, in Postgres.
//!
//! A write enters its fence like any other client, and runs with the role's own settings, except for the few
//! that `RequestSession` sets. So defaults, triggers, grants and row security apply as they do to any writer.

mod batch;
mod builder;
mod bulk;
mod call;
mod catalog;
pub mod citus;
mod commit;
mod completion;
mod defaults;
pub(crate) mod exhaustion_warning;
mod failure;
mod fence_check;
mod generated_fence;
mod list;
mod read;
mod read_request;
mod reread;
mod returned_row;
mod row_request;
mod single;
mod sort_order;
mod types;
mod whole_number;

pub(crate) use self::{
    batch::RowBatches,
    bulk::{BEGIN_BULK, PreparedBulk},
    catalog::{Catalog, Definitions},
    read_request::{ReadRequest, Selection},
};
use self::{
    bulk::Bulk,
    catalog::{DefinitionChecks, TableDefinition},
    failure::classify,
    reread::Rereads,
};
use crate::{
    model::{Operation, Transaction},
    session::{
        caller::Caller,
        idempotency::RequestKey,
        request_session::RequestSession,
        statement::{Parameters, enter_fences},
    },
};

/// Writes the rows of one transaction, calls its functions, and commits. After an error the caller rolls
/// back.
pub(crate) struct RowWriter<'a> {
    session: &'a mut RequestSession,
    definitions: &'a Definitions,
    transaction: &'a Transaction,
    /// Whether the open transaction has entered its fences.
    has_entered: bool,
    /// Whether one operation may change the row of another.
    has_side_effects: bool,
    /// The rows that may change again before the transaction ends.
    rereads: Rereads<'a>,
    /// Kept to read its rows again, and to find the row that the commit rejects.
    written_bulk: Option<Bulk<'a>>,
    /// The idempotency key, unless an operation's statement stores it.
    key: Option<&'a RequestKey<'a>>,
    /// The key that the statement which enters the fences has to claim first.
    unclaimed_key: Option<&'a RequestKey<'a>>,
}

impl<'a> RowWriter<'a> {
    /// The transaction has entered its fences if it has records. `has_claimed` says whether it has claimed
    /// its key.
    pub(crate) fn new(
        session: &'a mut RequestSession,
        definitions: &'a Definitions,
        transaction: &'a Transaction,
        key: Option<&'a RequestKey<'a>>,
        has_claimed: bool,
    ) -> Self {
        Self {
            session,
            definitions,
            transaction,
            has_entered: transaction.has_records(),
            has_side_effects: has_side_effects(definitions, &transaction.operations),
            rereads: Rereads::new(),
            written_bulk: None,
            key,
            unclaimed_key: key.filter(|_| !has_claimed),
        }
    }

    /// Takes the idempotency key, if the request's only operation can store the response in its own
    /// statement. That requires that the statement has the final result.
    fn take_key(&mut self, has_final_result: bool) -> Option<&'a RequestKey<'a>> {
        self.key
            .take_if(|_| has_final_result && self.transaction.operations.len() == 1)
    }

    /// Runs the further operations for this caller.
    pub(crate) async fn switch_caller(&mut self, caller: &Caller) -> Result<(), sqlx::Error> {
        self.session.switch_caller(caller).await
    }

    fn is_plain(&self) -> bool {
        self.session.caller().is_none()
    }

    /// Returns the conditions that reject a write of this request if the table has changed.
    fn definition_checks(&self, table: &'a TableDefinition) -> &'a DefinitionChecks {
        table.sql.checks(self.is_plain())
    }

    /// Returns whether a written row of this table may change again before the commit.
    fn needs_reread(&self, table: &TableDefinition) -> bool {
        !self.is_plain() && (table.has_late_effects || self.has_side_effects)
    }

    /// Returns the condition with which the next statement enters the fences, if it has to. Both a refused
    /// token and a used key raise an error.
    fn enter_condition(&mut self, parameters: &mut Parameters) -> String {
        if self.has_entered {
            return "true".into();
        }
        self.has_entered = self.session.is_in_transaction();
        let enter = enter_fences(parameters, self.transaction);
        match self.unclaimed_key {
            Some(key) => format!("case when {} then {enter} end", key.claim(parameters)),
            None => enter,
        }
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

/// Returns whether there are several operations, and one of them can write more than its own row.
fn has_side_effects(definitions: &Definitions, operations: &[Operation]) -> bool {
    operations.len() > 1
        && operations.iter().any(|operation| match operation {
            Operation::Row(row) => definitions.table(&row.table).has_side_effects,
            operation => operation.is_call(),
        })
}
