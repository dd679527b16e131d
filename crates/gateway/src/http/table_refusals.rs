//! Copies the latest refusal of a protected table, as long as the gateway runs. A refused transaction can
//! record only one refusal for the whole database: see `sql/history/record_table_refusal.sql`.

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
