//! Checks once a minute which tables are protected, and whether one has lost its protection, for example to a
//! generated migration. With thousands of tables, that takes too long to repeat for each request.
//!
//! The gateway only reports that. It protects no table again, because the table's writers may have no token.

use std::{sync::Arc, time::Duration};

use fencegate::{
    DatabaseError, Error,
    internal::fence::{LostProtection, ProtectedTable},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    Gateway,
    auth::{Principal, Right},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long the start waits for the first check. A gateway also starts while its database is down.
const FIRST_CHECK_WAIT: Duration = Duration::from_millis(500);

/// The result of the last check that succeeded.
#[derive(Default)]
pub(super) struct Protections {
    tables: Mutex<Vec<ProtectedTable>>,
    lost: Mutex<Vec<LostProtection>>,
    checked: Notify,
}

/// A client sees the tables of the fences that it may read. Any fence may write to a table without
/// a fence of its own, so that needs the right on all fences.
pub(super) fn may_see_table(client: &Principal, fence: Option<&str>) -> bool {
    match fence.map(str::parse) {
        Some(Ok(fence)) => client.has(Right::Read, &fence),
        _ => client.rights().include_all_fences(Right::Read),
    }
}

impl Protections {
    /// Keeps the first responses from saying that all is well before the gateway has looked.
    pub(super) async fn wait_for_first_check(&self) {
        let _ = tokio::time::timeout(FIRST_CHECK_WAIT, self.checked.notified()).await;
    }

    /// Returns the lost protections that the client may see.
    pub(super) fn lost(&self, client: &Principal) -> Vec<LostProtection> {
        let may_see = |lost: &&LostProtection| may_see_table(client, lost.fence.as_deref());
        self.lost.lock().iter().filter(may_see).cloned().collect()
    }

    /// Returns the first tables that the client may see and whose name or fence contains `search`, and the
    /// number of all such tables.
    pub(super) fn tables(&self, client: &Principal, search: &str, limit: u32) -> (Vec<ProtectedTable>, u64) {
        let search = search.to_ascii_lowercase();
        let matches = |name: &str| name.to_ascii_lowercase().contains(&search);
        let tables = self.tables.lock();
        let found = tables.iter().filter(|table| {
            let fence = table.fence.as_deref();
            may_see_table(client, fence) && (matches(&table.table) || fence.is_some_and(matches))
        });
        let first = found.clone().take(limit as usize).cloned().collect();
        (first, found.count() as u64)
    }

    /// Stores the result of a check, and logs what has changed.
    fn update_lost(&self, present: Vec<LostProtection>) {
        let previous = std::mem::replace(&mut *self.lost.lock(), present.clone());
        for lost in present.iter().filter(|lost| !previous.contains(lost)) {
            tracing::warn!(
                table = lost.table,
                problem = lost.problem,
                remedy = lost.remedy,
                see = "docs/guide/migrations.md",
                "table has lost its protection"
            );
        }
        for LostProtection { table, .. } in &previous {
            if !present.iter().any(|lost| lost.table == *table) {
                // The table may also have been dropped, renamed or unprotected.
                tracing::info!(table, "lost protection is resolved");
            }
        }
    }
}

/// Checks all protected tables of the database, as long as the gateway runs.
pub(super) async fn monitor(gateway: Arc<Gateway>) {
    let mut is_failure_logged = false;
    loop {
        match gateway.locks.fences().lost_protections().await {
            Ok(lost) => {
                update_tables(&gateway).await;
                gateway.telemetry.metrics.protections_checked(lost.len());
                gateway.protections.update_lost(lost);
                is_failure_logged = false;
            }
            // The health check reports these errors.
            Err(Error::Database(DatabaseError::Unavailable(_) | DatabaseError::NotMigrated(_))) => {}
            Err(_) if is_failure_logged => {}
            Err(error) => {
                tracing::warn!(%error, "protections of tables not checked");
                is_failure_logged = true;
            }
        }
        gateway.protections.checked.notify_one();
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn update_tables(gateway: &Gateway) {
    match gateway.locks.fences().protected_tables().await {
        Ok(tables) => *gateway.protections.tables.lock() = tables,
        Err(error) => tracing::debug!(%error, "protected tables not read"),
    }
}
