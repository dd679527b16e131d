//! The log warning for a sequence that has run out, or a row that fits no partition.
//!
//! The caller gets an error that its row is invalid. But usually only the table's owner can fix the cause, so
//! the gateway also logs it.
//!
//! The fix is to add the partition, or to widen the column. A `serial` column also needs
//! `alter sequence ... as bigint`.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::{Operation, RowError, Served, StoreError, Transaction};

/// The minimum time between two warnings about the same table or function.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct ExhaustionWarning {
    /// The time of the last warning, by the name of the table or function.
    logged_at: Mutex<HashMap<String, Instant>>,
}

impl ExhaustionWarning {
    /// Logs the warning if the transaction has failed with [`RowError::Exhausted`].
    pub(crate) fn check(&self, transaction: &Transaction, error: &StoreError) {
        let StoreError::Row(RowError::Exhausted(violation)) = error.cause() else {
            return;
        };
        let served = match error {
            StoreError::Operation { index, .. } => transaction.operations[*index].served(),
            // The error of a deferred trigger belongs to no operation.
            _ => transaction.operations.iter().find_map(Operation::served),
        };
        let Some(served) = served.filter(|served| self.is_due(served.name())) else {
            return;
        };
        let (table, function) = match served {
            Served::Table(table) => (Some(&table.name), None),
            Served::Function(function) => (None, Some(&function.name)),
        };
        tracing::warn!(
            table,
            function,
            error = violation.message,
            "row rejected: a sequence has run out, or a partition is missing"
        );
    }

    fn is_due(&self, name: &str) -> bool {
        let mut logged_at = self.logged_at.lock();
        let is_due = logged_at
            .get(name)
            .is_none_or(|time| time.elapsed() >= WARNING_INTERVAL);
        if is_due {
            logged_at.insert(name.to_owned(), Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_table_is_warned_of_once_a_minute() {
        let warning = ExhaustionWarning::default();
        assert!(warning.is_due("item"));
        tokio::time::advance(Duration::from_secs(59)).await;
        assert!(!warning.is_due("item"));
        assert!(warning.is_due("event"));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(warning.is_due("item"));
    }
}
