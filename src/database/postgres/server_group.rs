//! The state that all clones of a pool share about its servers.

use std::time::Duration;

use super::{
    connection_shortage::ConnectionShortage, pool_connector::PoolConnector, pooler::Pooler,
    primary_search::PrimarySearch, server_facts::ServerFacts, server_list::ServerList,
    sqlx_gaps::settings::ConnectionSettings, timeouts::CONNECT_TIMEOUT,
};
use crate::{database::DatabaseError, net::server_url::UrlSource};

/// The servers of a URL: how the pool connects to them, its search for the primary, and what it has learned
/// about them.
#[derive(Debug)]
pub(super) struct ServerGroup {
    pub(super) connector: PoolConnector,
    pub(super) search: PrimarySearch,
    pub(super) facts: ServerFacts,
    pub(super) shortage: ConnectionShortage,
}

impl ServerGroup {
    /// Parses a connection string with one or several hosts, and logs its warnings.
    pub(super) fn from_source(source: UrlSource) -> Result<Self, DatabaseError> {
        let settings = ConnectionSettings::read(source.url()).map_err(DatabaseError::Url)?;
        for warning in &settings.warnings {
            tracing::warn!("{warning}");
        }
        let pooler = settings.pooler;
        let connect_timeout = settings.connect_timeout.max(CONNECT_TIMEOUT);
        let list = ServerList::of_source(source, settings);
        Ok(Self::with_settings(list, connect_timeout, pooler))
    }

    pub(super) fn new(list: ServerList) -> Self {
        Self::with_settings(list, CONNECT_TIMEOUT, Pooler::default())
    }

    fn with_settings(list: ServerList, connect_timeout: Duration, pooler: Pooler) -> Self {
        Self {
            connector: PoolConnector::new(list, connect_timeout),
            search: PrimarySearch::default(),
            facts: ServerFacts::new(pooler),
            shortage: ConnectionShortage::default(),
        }
    }
}
