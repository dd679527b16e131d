//! Cleans up after a statement whose future was dropped.
//!
//! Before sqlx 0.9.1 takes a connection back, it waits for such a statement with a ping that has no timeout.
//! A silent server would therefore keep the connection out of the pool.

use std::{pin::pin, task::Poll};

use sqlx::{Connection, PgConnection, Row};

use crate::database::postgres::timeouts::within_deadline;

/// Waits for a statement that was dropped half way, and rolls back the transaction that it may have begun.
/// Returns `false`, which closes the connection, if it had to wait and the session is read-only.
pub(crate) async fn clean_released_connection(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    {
        let flushed = pin!(connection.flush());
        if let Poll::Ready(flushed) = futures::poll!(flushed) {
            return flushed.map(|()| true);
        }
    }
    within_deadline(async {
        // In a leftover transaction, the next statement on this connection would be acknowledged, and never
        // committed.
        let statements = sqlx::raw_sql("begin; rollback; select current_setting('transaction_read_only')");
        let rows = statements.fetch_all(connection).await?;
        Ok(rows.iter().all(|row| {
            row.try_get::<&str, _>(0)
                .is_ok_and(|is_read_only| is_read_only == "off")
        }))
    })
    .await
}
