//! Checks once a minute whether a table has lost its protection, for example to a generated migration.
//!
//! The gateway only reports that. It protects no table again, because the table's writers may have no token.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    Gateway,
    auth::{Principal, Right},
};
use crate::{database::DatabaseError, error::Error, fence::LostProtection};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long the start waits for the first check. A gateway also starts while its database is down.
const FIRST_CHECK_WAIT: Duration = Duration::from_millis(500);

/// The result of the last check that succeeded.
#[derive(Default)]
pub(super) struct LostProtections {
    tables: Mutex<Vec<LostProtection>>,
    checked: Notify,
}

impl LostProtections {
    /// Keeps the first responses from saying that all is well before the gateway has looked.
    pub(super) async fn wait_for_first_check(&self) {
        let _ = tokio::time::timeout(FIRST_CHECK_WAIT, self.checked.notified()).await;
    }

    /// A client sees the tables of the fences that it may read, as in `/v1/served`.
    pub(super) fn visible_to(&self, client: &Principal) -> Vec<LostProtection> {
        let may_see = |lost: &&LostProtection| match lost.fence.as_deref().map(str::parse) {
            Some(Ok(fence)) => client.has(Right::Read, &fence),
            _ => client.require_on_all(Right::Read).is_ok(),
        };
        self.tables.lock().iter().filter(may_see).cloned().collect()
    }

    /// Stores the result of a check, and logs what has changed.
    fn update(&self, present: Vec<LostProtection>) {
        let previous = std::mem::replace(&mut *self.tables.lock(), present.clone());
        for lost in present.iter().filter(|lost| !previous.contains(lost)) {
            tracing::warn!(
                table = lost.table,
                problem = lost.problem,
                remedy = lost.remedy,
                see = "docs/migrations.md",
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
                gateway.telemetry.metrics.protections_checked(lost.len());
                gateway.lost_protections.update(lost);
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
        gateway.lost_protections.checked.notify_one();
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
