//! Copies the latest refusals of protected tables, as long as the gateway runs. Refused transactions can
//! record those of only a few tables: see `sql/history/record_table_refusal.sql`.

use std::{sync::Arc, time::Duration};

use super::Gateway;

const COPY_INTERVAL: Duration = Duration::from_secs(3);

pub(super) async fn copy(gateway: Arc<Gateway>) {
    loop {
        tokio::time::sleep(COPY_INTERVAL).await;
        if !gateway.health.is_database_down()
            && let Err(error) = gateway.locks.fences().copy_table_refusal().await
        {
            tracing::debug!(%error, "latest refusal of a table not copied");
        }
    }
}
