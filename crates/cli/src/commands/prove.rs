//! `fencegate prove`.

use std::{ffi::OsString, os::unix::process::ExitStatusExt, process::ExitCode, time::Duration};

use clap::Args;

use crate::{
    args::StoreArgs,
    output::{OutputArgs, note},
    process::signals::{exit_code, signals},
    prove::{Invocation, Proof, ProofReport, TestDatabase},
    values,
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
        let proof = Proof {
            command: self.command.clone(),
            url,
            tables: self.tables.clone(),
            check: self.check.clone(),
            pause: self.pause,
            limit: self.limit,
        };
        let mut trials = Vec::new();
        let tested = tokio::select! {
            tested = proof.test(&mut database, &mut trials) => Ok(tested),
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
}
