//! `fencegate prove`: tests whether a command still writes after it has lost its lock.
//!
//! Each trial runs two copies of the command. One is stopped just before it writes, until the other one has
//! taken over and done its work, is blocked, or has used up `--pause`. Then the first one continues.

mod advice;
mod assignment;
mod committed_row;
mod database;
mod duplicates;
mod late_writes;
mod report;
mod statement;
mod trial;
mod try_lock;
mod verdict;

use std::{
    ffi::OsString,
    os::unix::process::ExitStatusExt,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::ensure;
use clap::Args;

use self::{
    advice::Invocation,
    database::{Commits, TestDatabase},
    duplicates::find_duplicates,
    report::ProofReport,
    trial::Trial,
    verdict::{
        ProofVerdict, doubt_about_coverage, doubt_about_new_rows, doubt_about_takeover, doubt_about_timing,
    },
};
use crate::{
    args::{StoreArgs, values},
    output::{OutputArgs, note},
    process::signals::{exit_code, signals},
};

const DEFAULT_PAUSE: &str = "75s";

#[derive(Args)]
#[command(
    override_usage = "fencegate prove [OPTIONS] -- <COMMAND>...",
    after_help = "NEVER USE A PRODUCTION DATABASE. The command runs several times, and may lose data. What \
        it writes stays.\n\nEach trial stops one copy of the command just before it inserts, updates or \
        deletes rows, and lets a second copy do its work. The command is unsafe if the first copy then \
        commits its write. Updates that the database computes, as in `set n = n + 1`, count as harmless, \
        although they may repeat work. Only your own invariant can confirm a verdict: give it with \
        --check. Effects outside the database are not \
        tested.\n\nThe role needs the right to create triggers on the tables, as their owner has. The \
        triggers are removed at the end. Unless there are thousands of tables, that happens even if \
        `prove` is killed.\n\nExit status: 0 if the command has \
        passed, 4 if it is unsafe, 3 if the trials could not decide."
)]
pub struct ProveCommand {
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Watch only this table. Can be repeated [default: all tables]
    #[arg(long = "table", value_name = "TABLE")]
    tables: Vec<String>,
    /// Your invariant, which decides after each trial: a query that returns true, or the rows that are wrong
    #[arg(long, value_name = "QUERY")]
    check: Option<String>,
    /// How long a copy is stopped at most. It has to be longer than your lock lasts
    #[arg(long, value_name = "DURATION", default_value = DEFAULT_PAUSE, value_parser = values::duration)]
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
        if let Err(error) = database.close().await {
            note(&format!(
                "cannot remove the triggers: {error}. If tables still have fencegate_prove_stop or \
                 fencegate_prove_report, drop these triggers"
            ));
        }
        let verdict = match tested {
            Ok(verdict) => verdict?,
            Err(signal) => return Ok(exit_code(ExitStatusExt::from_raw(signal.as_raw()))),
        };
        let report = ProofReport::new(&verdict, &trials, self.check.is_some());
        self.output
            .print(&report.json(), || report.text(&self.invocation()))?;
        Ok(verdict.exit_code())
    }

    /// Returns the arguments for a further proof. `--store` is left out, because it may have a password.
    fn invocation(&self) -> Invocation {
        let has_own_pause = values::duration(DEFAULT_PAUSE).is_ok_and(|default| default != self.pause);
        let pause = has_own_pause.then(|| humantime::format_duration(self.pause).to_string());
        let mut options = Vec::new();
        for (flag, values) in [
            ("--table", self.tables.as_slice()),
            ("--check", self.check.as_slice()),
            ("--pause", pause.as_slice()),
            ("--test-database", self.test_database.as_slice()),
        ] {
            options.extend(values.iter().flat_map(|value| [flag.to_owned(), value.clone()]));
        }
        let command = self
            .command
            .iter()
            .map(|word| word.to_string_lossy().into_owned());
        Invocation {
            options,
            command: command.collect(),
        }
    }

    /// Runs a trial for each of the command's writes. Stops early if a trial shows that the command is
    /// unsafe, if it leaves a doubt about the takeover, or if `--limit` has passed.
    async fn test(
        &self,
        database: &mut TestDatabase,
        trials: &mut Vec<Trial>,
    ) -> anyhow::Result<ProofVerdict> {
        if let Some(check) = &self.check {
            let rows = database.violations(check).await?;
            ensure!(
                rows.is_empty(),
                "--check fails before the command has run: it must return true or no rows, but returns {}",
                rows.join(", ")
            );
        }
        database.create_triggers(&self.tables).await?;
        let started = Instant::now();
        let mut doubt = None;
        while let Some(trial) = self.run_trial(database, trials).await? {
            let failure = self.find_failure(&trial, database).await?;
            let no_takeover = doubt_about_takeover(&trial, trials);
            doubt = doubt.or(doubt_about_new_rows(&trial));
            if self.check.is_none() {
                doubt = doubt.or(doubt_about_timing(&trial));
            }
            trials.push(trial);
            if let Some(verdict) = failure.or(no_takeover.map(ProofVerdict::Undecided)) {
                return Ok(verdict);
            }
            if started.elapsed() > self.limit {
                return Ok(ProofVerdict::Undecided(
                    "not all writes were tested: add a longer --limit".into(),
                ));
            }
        }
        if self.check.is_none() {
            // The last copy has found no new write to stop at, so it ran alone.
            let mut solo = Commits::default();
            database.receive(&mut solo).await?;
            let duplicates = find_duplicates(trials, &solo.rows);
            if !duplicates.is_empty() {
                return Ok(ProofVerdict::Duplicates(duplicates));
            }
        }
        if self.tables.is_empty()
            && let Some(table) = database.unwatched_table().await?
        {
            return Ok(ProofVerdict::Undecided(format!(
                "writes to {table} were not watched. Create the table before the test and connect as its \
                 owner, or select the other tables with --table"
            )));
        }
        let doubt = doubt.map(String::from).or_else(|| doubt_about_coverage(trials));
        Ok(doubt.map_or(ProofVerdict::Passed, ProofVerdict::Undecided))
    }

    async fn find_failure(
        &self,
        trial: &Trial,
        database: &mut TestDatabase,
    ) -> anyhow::Result<Option<ProofVerdict>> {
        let Some(check) = &self.check else {
            return Ok(trial.harmful_writes().next().map(|_| ProofVerdict::LateWrite));
        };
        let rows = database.violations(check).await?;
        Ok((!rows.is_empty()).then_some(ProofVerdict::CheckFailed(rows)))
    }
}
