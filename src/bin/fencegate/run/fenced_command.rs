//! The command of `fencegate run`, with its token, once the checks have allowed it to start.

use std::{ffi::OsString, time::Duration};

use anyhow::Context;
use fencegate::{
    FenceName,
    internal::lease::{LEASES_VARIABLE, OuterLeases},
};
use tempfile::TempDir;
use tokio::process::Command;

use super::{job_database::JobDatabase, token_variables};
use crate::backend::Backend;

/// What the user has asked `run` to start.
pub struct CommandRequest<'a> {
    /// The program and its arguments.
    pub words: &'a [OsString],
    pub backend: &'a Backend,
    /// The URL of the backend's database.
    pub store_url: Option<String>,
    /// The TTL of the lease.
    pub ttl: Duration,
    /// Whether the command passes `FENCING_TOKEN` on by itself, or needs none.
    pub has_explicit_token: bool,
}

pub struct FencedCommand {
    pub(super) command: Command,
    pub(super) database: JobDatabase,
    /// Dropping it removes the token from the disk.
    pub(super) java_folder: Option<TempDir>,
}

impl CommandRequest<'_> {
    /// Returns the command for a fence among `leases`. Fails if its stale writes would not be refused.
    pub async fn prepare(&self, fence: &FenceName, leases: &OuterLeases) -> anyhow::Result<FencedCommand> {
        let token = leases.token(fence).context("no token")?;
        let (program, arguments) = self.words.split_first().context("no command")?;
        let mut command = Command::new(program);
        command
            .args(arguments)
            .env("FENCING_TOKEN", token.expose())
            .env("FENCEGATE_FENCE", fence.as_str())
            .env(LEASES_VARIABLE, leases.expose());
        let mut database = JobDatabase::new(self.backend, fence, token, leases, self.ttl);
        let java_folder = if self.has_explicit_token {
            None
        } else {
            let tables = database.check_before_command(self.store_url.as_deref()).await?;
            token_variables::set(&mut command, leases, tables)
        };
        Ok(FencedCommand {
            command,
            database,
            java_folder,
        })
    }
}
