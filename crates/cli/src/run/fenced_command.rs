//! The command of `fencegate run`, with its token, once the checks have allowed it to start.

use std::{
    ffi::OsString,
    io::{IsTerminal, stderr},
    time::Duration,
};

use anyhow::Context;
use fencegate::{
    FenceName,
    internal::lease::{LEASES_VARIABLE, OuterLeases},
};
use tokio::process::Command;

use super::{java_defaults::JavaDefaults, job_database::JobDatabase, program, token_variables};
use crate::{backend::Backend, output::note};

/// What to do if no table is protected.
pub(super) const PROTECT_ADVICE: &str = "To fence an unchanged job, run `fencegate protect`: see \
    docs/guide/unchanged-job.md";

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
    /// Whether `run` waits for the command's background steps.
    pub is_scheduled: bool,
}

pub struct FencedCommand {
    pub(super) command: Command,
    pub(super) database: JobDatabase,
    pub(super) java_defaults: Option<JavaDefaults>,
}

impl CommandRequest<'_> {
    /// Makes the checks that need no lease, so that `--preempt` ends no job for a command that cannot start.
    pub async fn check_in_advance(&self, fence: &FenceName) -> anyhow::Result<()> {
        program::require_startable(self.words.first().context("no command")?)?;
        if !self.has_explicit_token {
            let mut database = JobDatabase::new(self.backend, fence, &OuterLeases::default(), self.ttl);
            database.check_before_command(self.store_url.as_deref()).await?;
        }
        Ok(())
    }

    /// Like [`Self::prepare`], for a lease that this process has acquired. Also says if nothing is fenced. A
    /// plain lock is legitimate, so cron must not mail that after every run.
    pub async fn prepare_own(
        &self,
        fence: &FenceName,
        leases: &OuterLeases,
    ) -> anyhow::Result<FencedCommand> {
        let command = self.prepare(fence, leases).await?;
        if command.database.is_unprotected() && (stderr().is_terminal() || self.is_first_run(fence).await) {
            note(&format!(
                "no table is protected, so {fence} is only a lock: if the command stalls and loses its lease, \
                 it can still write. {PROTECT_ADVICE}. If it passes FENCING_TOKEN itself, or needs no token, \
                 add --explicit-token"
            ));
        }
        Ok(command)
    }

    /// The history includes the present lease.
    async fn is_first_run(&self, fence: &FenceName) -> bool {
        let history = self.backend.history(fence, 2).await;
        history.is_ok_and(|leases| leases.len() < 2)
    }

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
        let mut database = JobDatabase::new(self.backend, fence, leases, self.ttl);
        let java_defaults = if self.has_explicit_token {
            None
        } else {
            let tables = database.check_before_command(self.store_url.as_deref()).await?;
            let names_sessions = self.is_scheduled && database.can_see_sessions();
            token_variables::set(&mut command, leases, tables, names_sessions)
        };
        Ok(FencedCommand {
            command,
            database,
            java_defaults,
        })
    }
}
