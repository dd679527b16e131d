//! `fencegate prove`: looks for an update that a command loses although it takes a lock.
//!
//! Each trial runs two copies of the command. One is stopped just before it writes, for longer than its lock
//! lasts, while the other one does its work. Then the first one continues.

mod database;
mod lost_update;
mod trial;

use std::{
    ffi::OsString,
    os::unix::process::ExitStatusExt,
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Args;
use serde_json::json;

use self::{
    database::TestDatabase,
    lost_update::LostUpdate,
    trial::{Progress, Trial},
};
use crate::cli::{
    args::{StoreArgs, values},
    exit_status::ExitStatus,
    output::{OutputArgs, note},
    signals::{exit_code, signals},
};

#[derive(Args)]
#[command(
    override_usage = "fencegate prove [OPTIONS] -- <COMMAND>...",
    after_help = "NEVER USE A PRODUCTION DATABASE. The command runs several times, and may lose data. What it writes \
        stays.\n\nEach trial stops one copy of the command just before it updates or deletes rows. It goes on when a \
        second copy has finished. An update is lost if the first copy had read the table, and replaces a row that \
        the second one has changed since. Values that the database computes, as in `set n = n + 1`, lose \
        nothing.\n\nNot found: rows that both copies insert, decisions that depend on other rows, and effects \
        outside the database.\n\nThe role needs the right to create triggers on the tables, as their owner has. The \
        triggers are removed at the end, even if `prove` is killed.\n\nExit status: 0 if no update was lost, 4 if one \
        was, 3 if some writes could not be tested."
)]
pub struct ProveCommand {
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Watch only this table. Can be repeated [default: all tables]
    #[arg(long = "table", value_name = "TABLE")]
    tables: Vec<String>,
    /// How long a copy is stopped at most. It has to be longer than your lock lasts
    #[arg(long, value_name = "DURATION", default_value = "75s", value_parser = values::duration)]
    pause: Duration,
    /// Time after which no further trial begins
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = values::duration)]
    limit: Duration,
    /// Confirm that the database with this name is for tests
    #[arg(long, value_name = "NAME")]
    test_database: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    store: StoreArgs,
}

impl ProveCommand {
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        let mut signals = signals()?;
        let url = self.store.required_url()?;
        let mut database = TestDatabase::open(&url, self.test_database.as_deref()).await?;
        note(&format!(
            "the command runs several times in {}, and may lose data there: never use a production database",
            database.address
        ));
        let mut trials = Vec::new();
        let tested = tokio::select! {
            tested = self.test(&mut database, &mut trials) => Ok(tested),
            Some(signal) = signals.recv() => Err(signal),
        };
        database.close().await;
        let doubt = match tested {
            Ok(doubt) => doubt?,
            Err(signal) => return Ok(exit_code(ExitStatusExt::from_raw(signal.as_raw()))),
        };
        let lost_update = trials.last().and_then(|trial| trial.lost_update.as_ref());
        let writes = trials
            .iter()
            .map(|Trial { write, .. }| format!("{}: {:.200}", write.table, write.statement));
        let writes: Vec<_> = writes.collect();
        let result = json!({"lost_update": lost_update, "stopped_before": writes, "doubt": doubt});
        self.output
            .print(&result, || match (trials.last(), lost_update) {
                (Some(trial), Some(lost_update)) => self.describe_loss(lost_update, trial.pause),
                _ => {
                    let writes = writes.iter().map(|write| format!("\n  stopped before {write}"));
                    let doubt = doubt.iter().map(|doubt| format!("\nBut {doubt}"));
                    let details: String = writes.chain(doubt).collect();
                    format!("No update was lost. Trials: {}{details}", trials.len())
                }
            })?;
        Ok(match (lost_update, doubt) {
            (Some(_), _) => ExitStatus::Unsafe.into(),
            (None, Some(_)) => ExitStatus::Warnings.into(),
            (None, None) => ExitCode::SUCCESS,
        })
    }

    /// Runs trials until an update is lost. Returns why they may have missed one.
    async fn test(
        &self,
        database: &mut TestDatabase,
        trials: &mut Vec<Trial>,
    ) -> anyhow::Result<Option<String>> {
        database.create_triggers(&self.tables).await?;
        let started = Instant::now();
        while let Some(trial) = self.run_trial(database, trials).await? {
            let was_tested = is_tested(trials, &trial.write.table);
            let doubt = match (trial.progress, trial.failure) {
                _ if trial.lost_update.is_some() => None,
                (Progress::None, Some(status)) => Some(format!(
                    "the other copy failed each time ({status}), as its output above says. If it found the lock taken, add a \
                        longer --pause"
                )),
                (Progress::None, None) => Some(
                    "the other copy did not write to this table meanwhile. If your lock lasts longer, add a longer --pause. \
                        Otherwise there may be no work for two"
                        .into(),
                ),
                (Progress::BlockedElsewhere, _) if !was_tested => Some(
                    "the other copy had read this table, and then waited for a row in another one. Restore the data, and test \
                        all tables, without --table"
                        .into(),
                ),
                _ => None,
            };
            let is_lost = trial.lost_update.is_some();
            trials.push(trial);
            if is_lost || doubt.is_some() {
                return Ok(doubt);
            } else if started.elapsed() > self.limit {
                return Ok(Some("not all writes were tested: add a longer --limit".into()));
            }
        }
        if trials.is_empty() {
            return Ok(Some(
                "the command updated no row, so nothing was tested: is there work left, and does it use the database in \
                    DATABASE_URL?".into(),
            ));
        }
        let mut updated_tables = trials.iter().flat_map(|trial| &trial.updated_tables);
        let untested = updated_tables.find(|table| !is_tested(trials, table));
        Ok(untested.map(|table| {
            format!(
                "the command found no more work in {table}: restore the data, and test it with --table {}",
                quote(table)
            )
        }))
    }

    fn describe_loss(&self, lost_update: &LostUpdate, pause: Duration) -> String {
        let LostUpdate { table, row, columns } = lost_update;
        let values = |version: usize| {
            let value = |(name, values): (&String, &[Option<String>; 3])| {
                format!("{name} = {}", values[version].as_deref().unwrap_or("null"))
            };
            columns.iter().map(value).collect::<Vec<_>>().join(", ")
        };
        let (before, second, first) = (values(0), values(1), values(2));
        let (pause, row) = (
            pause.as_secs_f32(),
            row.as_deref().unwrap_or("a row without a primary key"),
        );
        let (name, fence) = (
            quote(table),
            table.rsplit('.').next().unwrap_or(table).replace('"', ""),
        );
        let command: Vec<_> = self
            .command
            .iter()
            .map(|word| quote(&word.to_string_lossy()))
            .collect();
        let command = command.join(" ");
        format!(
            "\
LOST UPDATE in {table}, {row}

  1. Copy 1 reads {before}. It is stopped before it writes.
  2. Copy 2 commits {second}.
  3. Copy 1 continues after {pause:.1} s, and commits {first}.

Copy 1 has replaced what copy 2 committed, without having seen it. If both wrote the same,
one change is missing, or the same work was done twice.

Postgres can refuse the late write, whatever happens to the lock:
  fencegate migrate
  fencegate protect {name} --fence {fence}
  fencegate run {fence} -- {command}"
        )
    }
}

/// Returns whether a trial has tested the updates of a table.
fn is_tested(trials: &[Trial], table: &str) -> bool {
    let tests = |trial: &Trial| trial.write.table == table || trial.tested_tables.contains(table);
    trials.iter().any(tests)
}

/// Quotes a word for a shell, if it has to be quoted.
fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./=:@%+,".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
