//! Finds the primary among the servers of a URL, by polling all of them until one accepts writes.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use sqlx::{Connection, PgPool, Row, postgres::PgConnectOptions};
use tokio::time::Instant;

use super::{
    pool_connector::{MAX_LOGIN_AGE, PoolConnector},
    server_list::address,
    session_setup::{self, is_read_only},
    sqlx_gaps::encryption_fallback,
    timeouts::within,
};
use crate::database::DatabaseError;

/// Pause between two polls of a server. Unless the pool is empty, a checkout also waits this long before it
/// starts a search, because the pool may only be busy.
pub(super) const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// The state of a pool's search for its primary.
#[derive(Debug, Default)]
pub(super) struct PrimarySearch {
    /// When the primary was last found. Locked during a search, so that only one search runs at a time.
    found_at: tokio::sync::Mutex<Option<Instant>>,
    /// The last error of each server, by its address. Cleared when a primary is found.
    pub(super) problems: Mutex<BTreeMap<String, sqlx::Error>>,
}

impl PrimarySearch {
    /// Polls all servers until one accepts writes, and switches the pool to it. Does nothing if the primary
    /// was found within the last [`SEARCH_PAUSE`].
    pub(super) async fn find_primary(&self, connector: &PoolConnector, pool: &PgPool) {
        let mut found_at = self.found_at.lock().await;
        if found_at.is_some_and(|found_at| found_at.elapsed() < SEARCH_PAUSE) {
            return;
        }
        let addresses = connector.list.all().iter().map(address).collect::<Vec<_>>();
        let searches = addresses
            .iter()
            .map(|address| self.poll_until_writable(connector, pool, address));
        let mut searches: FuturesUnordered<_> = searches.collect();
        let Some(primary) = searches.next().await else {
            return;
        };
        connector.switch_if_changed(pool, primary);
        self.problems.lock().clear();
        *found_at = Some(Instant::now());
    }

    /// Polls a server until it accepts writes. Returns the options with which the connection has succeeded.
    async fn poll_until_writable(
        &self,
        connector: &PoolConnector,
        pool: &PgPool,
        address: &str,
    ) -> PgConnectOptions {
        loop {
            connector.reload_login(pool, MAX_LOGIN_AGE);
            match within(
                connector.connect_timeout,
                check_writable(&connector.list.at(address)),
            )
            .await
            {
                Ok(server) => return server.options,
                Err(error) => {
                    self.problems.lock().insert(address.to_owned(), error);
                }
            }
            tokio::time::sleep(SEARCH_PAUSE).await;
        }
    }

    /// Returns the error for a caller that got no connection in time. It lists each server's problem.
    pub(super) fn timeout_error(&self) -> DatabaseError {
        let problems = self.problems.lock();
        if problems.is_empty() {
            return sqlx::Error::PoolTimedOut.into();
        }
        let problems: Vec<_> = problems
            .iter()
            .map(|(server, error)| {
                format!(
                    "{server}: {}",
                    encryption_fallback::with_remedy(error.to_string())
                )
            })
            .collect();
        DatabaseError::Unavailable(format!("no server accepts writes: {}", problems.join("; ")))
    }
}

/// A primary that accepts writes.
pub(super) struct WritableServer {
    pub(super) options: PgConnectOptions,
    /// The server's start time, which identifies it behind any address or pooler.
    pub(super) started_at: String,
}

/// Fails unless the server is a primary that accepts writes.
pub(super) async fn check_writable(options: &PgConnectOptions) -> Result<WritableServer, sqlx::Error> {
    let (mut connection, options) = encryption_fallback::connect(options).await?;
    session_setup::prepare(&mut connection).await?;
    if is_read_only(&mut connection).await? {
        return Err(std::io::Error::other("this server is read-only").into());
    }
    let start = sqlx::raw_sql("select extract(epoch from pg_postmaster_start_time())::text");
    let started_at = start.fetch_one(&mut connection).await?.try_get(0)?;
    connection.close().await?;
    Ok(WritableServer { options, started_at })
}
