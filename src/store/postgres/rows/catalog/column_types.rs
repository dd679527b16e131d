//! Notices when a column of a served table gets another type.

use std::collections::{BTreeMap, HashMap};

use tokio::time::Instant;

use super::TableDefinition;
use crate::store::postgres::rows::types::TypeOid;

/// The types of each table's columns at the last read of its definition. Unlike the cached definition, they
/// outlast a read that fails, as one may during a migration.
#[derive(Default)]
pub(super) struct ColumnTypes {
    /// The type and its modifier, by table and column.
    tables: HashMap<String, BTreeMap<String, (TypeOid, i32)>>,
    /// When a change was last noticed.
    pub(super) changed_at: Option<Instant>,
}

impl ColumnTypes {
    pub(super) fn record(&mut self, table: &str, definition: &TableDefinition) {
        let columns = definition.columns.iter();
        let types = columns.map(|(name, column)| (name.clone(), (column.type_oid, column.modifier)));
        let last = self.tables.insert(table.to_owned(), types.collect());
        if last.is_some_and(|last| last != self.tables[table]) {
            self.changed_at = Some(Instant::now());
        }
    }
}
