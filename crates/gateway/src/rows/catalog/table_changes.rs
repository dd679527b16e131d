//! Notices the changes of a served table that outdate the gateway's sessions.

use std::collections::{BTreeMap, HashMap};

use tokio::time::Instant;

use super::{TableDefinition, plain_writes::Command};
use crate::rows::types::TypeOid;

/// What each table was like at the last read of its definition. Unlike the cached definition, that outlasts a
/// read that fails, as one may during a migration.
#[derive(Default)]
pub(super) struct TableChanges {
    tables: HashMap<String, TableState>,
    /// When a change was last noticed.
    pub(super) changed_at: Option<Instant>,
}

#[derive(PartialEq)]
struct TableState {
    /// The type and its modifier, by column. A session's plans keep the old ones.
    types: BTreeMap<String, (TypeOid, i32)>,
    /// Whether reads are plain, and which writes are. New code may have run in a rejected write, without a
    /// reset.
    plainness: (bool, Vec<Command>),
}

impl TableChanges {
    pub(super) fn record(&mut self, table: &str, definition: &TableDefinition) {
        let columns = definition.columns.iter();
        let types = columns.map(|(name, column)| (name.clone(), (column.type_oid, column.modifier)));
        let state = TableState {
            types: types.collect(),
            plainness: (definition.has_plain_reads, definition.plain_commands.clone()),
        };
        let last = self.tables.insert(table.to_owned(), state);
        if last.is_some_and(|last| last != self.tables[table]) {
            self.changed_at = Some(Instant::now());
        }
    }
}
