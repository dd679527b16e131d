//! A trial: two copies of the command, the first of which is stopped before one of its writes.

use std::{
    collections::BTreeSet,
    io,
    os::fd::AsFd,
    process::{ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

use super::{
    ProveCommand,
    database::{TestDatabase, WaitingWrite},
    lost_update::{LostUpdate, RowChange, find_lost_update, without_strings},
};
use crate::cli::{args::values::format_duration, job::Job, output::note};

pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// If the second copy waits for the transaction of the first one for so long, Postgres keeps the two apart.
const BLOCKED_TIME: Duration = Duration::from_secs(1);

pub struct Trial {
    /// The write before which the first copy was stopped.
    pub write: WaitingWrite,
    /// How long the first copy was stopped.
    pub pause: Duration,
    /// Tables in which the second copy has updated rows.
    pub updated_tables: BTreeSet<String>,
    /// Tables in which updates by the first copy were tested: that of the stopped write, and others that its transaction changed later.
    pub tested_tables: BTreeSet<String>,
    pub progress: Progress,
    /// How the second copy failed, if it did.
    pub failure: Option<ExitStatus>,
    pub lost_update: Option<LostUpdate>,
}

/// How far the second copy came while the first one was stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// It has written to the same table.
    Written,
    /// It waited for the transaction of the first one, before it read the table.
    KeptApart,
    /// It has read the table, and then waited for a row that the first one had changed in another table.
    BlockedElsewhere,
    /// It did neither.
    None,
}

impl ProveCommand {
    /// Runs two copies of the command. Returns `None` if the first one has ended without a write that was not tested yet.
    pub async fn run_trial(
        &self,
        database: &mut TestDatabase,
        trials: &[Trial],
    ) -> anyhow::Result<Option<Trial>> {
        let scans = database.hold_writes().await?;
        let mut first = self.start()?;
        let Some(write) = next_write(&mut first, database, trials).await? else {
            return Ok(None);
        };
        first.suspend();
        let stopped = Instant::now();
        database.stop(&write).await?;
        note(&format!(
            "one copy is stopped before it writes to {}, until the other one has finished: up to {}",
            write.table,
            format_duration(self.pause)
        ));
        // What the first copy has committed before does not matter.
        database.committed_changes().await?;
        let mut second = self.start()?;
        let (mut changes, progress) = self.run_second(&mut second, &write, database).await?;
        let failure = second.child.try_wait()?.filter(|status| !status.success());
        let updates = changes.iter().filter(|change| change.old_version.is_some());
        let updated_tables = updates.map(|change| change.table.clone()).collect();

        let pause = stopped.elapsed();
        database.resume(&write).await?;
        first.wake();
        // Copies that do not end by then are killed.
        let _ = timeout(self.pause, async {
            (first.child.wait().await, second.child.wait().await)
        })
        .await;
        drop((first, second));
        changes.extend(database.committed_changes().await?);
        let tested = changes.iter().filter(|change| change.scans.is_some());
        let tested_tables = tested.map(|change| change.table.clone()).collect();
        let lost_update = find_lost_update(&changes, &scans);
        Ok(Some(Trial {
            write,
            pause,
            updated_tables,
            tested_tables,
            progress,
            failure,
            lost_update,
        }))
    }

    fn start(&self) -> anyhow::Result<Job> {
        let (program, arguments) = self.command.split_first().context("no command")?;
        let mut command = Command::new(program);
        // Standard output is for the result.
        let output = io::stderr().as_fd().try_clone_to_owned()?;
        command
            .args(arguments)
            .env("DATABASE_URL", self.store.required_url()?)
            .stdin(Stdio::null())
            .stdout(output);
        Job::start_in_background(command)
    }

    /// Runs the second copy while the first one is stopped. Returns its changes, and how far it came.
    async fn run_second(
        &self,
        second: &mut Job,
        write: &WaitingWrite,
        database: &mut TestDatabase,
    ) -> anyhow::Result<(Vec<RowChange>, Progress)> {
        let (stopped, mut changes) = (Instant::now(), Vec::new());
        let (mut blocked_progress, mut blocked_since) = (None, None);
        loop {
            let has_ended = second.child.try_wait()?.is_some();
            changes.extend(database.committed_changes().await?);
            let has_written = changes.iter().any(|change| change.table == write.table);
            let is_blocked = blocked_since.is_some_and(|since: Instant| since.elapsed() > BLOCKED_TIME);
            if has_ended && has_written || is_blocked || stopped.elapsed() > self.pause {
                let progress = match blocked_progress {
                    _ if has_written => Progress::Written,
                    Some(progress) if is_blocked => progress,
                    _ => Progress::None,
                };
                return Ok((changes, progress));
            }
            if has_ended {
                // The lock may be taken. The time between attempts doubles.
                let elapsed = stopped.elapsed();
                sleep(elapsed.min(self.pause.saturating_sub(elapsed))).await;
                *second = self.start()?;
            }
            blocked_progress = database.blocked_progress(write).await?;
            blocked_since = blocked_progress.map(|_| blocked_since.unwrap_or_else(Instant::now));
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until the first copy is about to write in a way that was not tested yet.
async fn next_write(
    first: &mut Job,
    database: &mut TestDatabase,
    trials: &[Trial],
) -> anyhow::Result<Option<WaitingWrite>> {
    // Numbers and strings differ from run to run.
    let kind = |write: &WaitingWrite| {
        let statement = without_strings(&write.statement).replace(|c: char| c.is_ascii_digit(), "");
        (write.table.clone(), statement)
    };
    loop {
        let status = first.child.try_wait()?;
        if let Some(write) = database.waiting_write().await? {
            if trials.iter().all(|trial| kind(&trial.write) != kind(&write)) {
                return Ok(Some(write));
            }
            database.let_pass(&write).await?;
        } else if let Some(status) = status {
            let has_worked = status.success() || !trials.is_empty();
            ensure!(
                has_worked,
                "the command failed before it updated a row ({status})"
            );
            return Ok(None);
        } else {
            sleep(POLL_INTERVAL).await;
        }
    }
}
