//! With `--fence-setting`, all fence columns and fence arguments must have the same prefix. Otherwise the
//! holders of `region:7` and of `tenant:7` would both act as tenant 7.

use std::collections::BTreeSet;

use super::{Catalog, Purpose};
use crate::model::{RowError, StoreError};

impl Catalog {
    /// Fails if the served tables and functions have different prefixes.
    pub(super) async fn require_one_prefix(&self) -> Result<(), StoreError> {
        if let Some(result) = self.prefix_check.lock().clone() {
            return Ok(result?);
        }
        let Some(served) = self.served.get() else {
            return Ok(());
        };
        // The gateway may have started while the database was down. A table that cannot be served has no
        // requests, and its next definition repeats this check.
        for table in &served.tables {
            if self.tables.last(&table.name).is_none() {
                match self.table(table, Purpose::Request).await {
                    Ok(_) | Err(StoreError::Row(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        let mut check = self.prefix_check.lock();
        let tables = served
            .tables
            .iter()
            .filter_map(|table| self.tables.last(&table.name));
        let tables = Vec::from_iter(tables);
        let of_tables = tables.iter().map(|table| table.fence.prefix());
        let of_functions = served.functions.iter().map(|function| function.fence.prefix());
        let prefixes = BTreeSet::from_iter(of_tables.chain(of_functions).flatten());
        Ok(check.insert(compare(&prefixes)).clone()?)
    }
}

fn compare(prefixes: &BTreeSet<&str>) -> Result<(), RowError> {
    if prefixes.len() <= 1 {
        return Ok(());
    }
    let prefixes = Vec::from_iter(prefixes.iter().map(|prefix| format!("{prefix:?}")));
    Err(RowError::Unusable {
        name: "tables and functions".into(),
        reason: format!(
            "their fences have the prefixes {}, so --fence-setting would give the holders of different \
             fences the same tenant. Serve each prefix from a gateway of its own",
            prefixes.join(" and ")
        ),
    })
}
