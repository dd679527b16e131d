//! Chooses the backend of the commands that can use either a gateway or the servers themselves.

use clap::Args;
use fencegate::internal::connect;

use super::{GatewayArgs, ServerArgs, unread_database_hint};
use crate::{
    backend::Backend,
    exit_status::{ExitStatus, Failure},
    usage_error,
};

/// The default is a single connection, because a process that holds one fence may run beside hundreds of
/// others.
const CONNECTIONS: u32 = 1;

/// A write occupies one connection. The second is opened only to cancel the write, or to explain or record
/// its failure.
const WRITE_CONNECTIONS: u32 = 2;

/// `--gateway` or FENCEGATE_GATEWAY, else `--store` or FENCEGATE_STORE, else DATABASE_URL, else the SQLite
/// file of this user's `serve`. `settings` lets a `--store` on the command line beat a FENCEGATE_GATEWAY.
#[derive(Args)]
pub struct BackendArgs {
    #[command(flatten)]
    servers: ServerArgs,
    #[command(flatten)]
    gateway: GatewayArgs,
}

impl BackendArgs {
    /// Connects to this database, whichever database or gateway the settings name.
    pub async fn connect_existing_store(mut self, url: connect::UrlSource) -> anyhow::Result<Backend> {
        self.servers.set_store(url);
        self.require_sqlite_file()?;
        self.connect_servers(CONNECTIONS).await
    }

    /// Returns whether the locks are in a local SQLite file that `DATABASE_URL` names, and no `--store`.
    pub fn is_local_by_default(&self) -> anyhow::Result<bool> {
        Ok(self.gateway.client()?.is_none() && self.servers.is_local_by_default())
    }

    /// Returns the URL of the database, if the arguments or the environment have one.
    pub fn store_url(&self) -> Option<String> {
        self.servers.store_url()
    }

    /// Connects in order to acquire a lease. Creates an SQLite file that does not exist.
    ///
    /// There is no default database here. Under cron or sudo, `DATABASE_URL` goes missing, and a lock in the
    /// user's own file would not exclude the holder of the same fence in Postgres.
    pub async fn connect_to_acquire(&self) -> anyhow::Result<Backend> {
        if let Some(client) = self.gateway.client()? {
            return Ok(Backend::Gateway(client));
        }
        if !self.servers.are_given() {
            usage_error(&format!(
                "no database is named: set DATABASE_URL{}, or give --store postgres://user@host/database. A \
                 crontab and sudo do not have the variables of your shell. To lock on this machine only, \
                 give --store sqlite:FILE",
                unread_database_hint()
            ));
        }
        self.connect_servers(CONNECTIONS).await
    }

    async fn connect_servers(&self, connections: u32) -> anyhow::Result<Backend> {
        let (locks, store) = self.servers.open(connections).await?;
        Ok(Backend::Servers { locks, store })
    }

    /// Connects for a command that needs an existing fence. Does not create an SQLite file, because its name
    /// may be a typo.
    pub async fn connect_existing(&self) -> anyhow::Result<Backend> {
        self.connect_existing_with(CONNECTIONS).await
    }

    /// Like [`Self::connect_existing`], to write a record.
    pub async fn connect_existing_to_write(&self) -> anyhow::Result<Backend> {
        self.connect_existing_with(WRITE_CONNECTIONS).await
    }

    async fn connect_existing_with(&self, connections: u32) -> anyhow::Result<Backend> {
        if let Some(client) = self.gateway.client()? {
            return Ok(Backend::Gateway(client));
        }
        self.require_sqlite_file()?;
        self.connect_servers(connections).await
    }

    /// Fails if the database is an SQLite file that does not exist.
    fn require_sqlite_file(&self) -> anyhow::Result<()> {
        let file = connect::sqlite_file(&self.servers.urls()?.0);
        if let Some(file) = file.filter(|file| !file.exists()) {
            let hint = if self.servers.are_given() {
                String::new()
            } else {
                format!(
                    ". If the fences are in Postgres, set DATABASE_URL{}",
                    unread_database_hint()
                )
            };
            let message = format!(
                "{} does not exist: no lease was ever acquired there{hint}",
                file.display()
            );
            return Err(Failure::error(ExitStatus::NotFound, message));
        }
        Ok(())
    }
}
