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
    time::{Duration, Instant},
};

use anyhow::ensure;

pub use self::{advice::Invocation, database::TestDatabase, report::ProofReport};
use self::{
    database::Commits,
    duplicates::find_duplicates,
    trial::Trial,
    verdict::{
        ProofVerdict, doubt_about_coverage, doubt_about_new_rows, doubt_about_takeover, doubt_about_timing,
    },
};

/// What to test, and for how long.
pub struct Proof {
    pub command: Vec<OsString>,
    /// The test database, which the command gets as `DATABASE_URL`.
    pub url: String,
    /// The tables to watch, or none for all.
    pub tables: Vec<String>,
    /// The query of the user's invariant.
    pub check: Option<String>,
    /// How long a copy is stopped at most.
    pub pause: Duration,
    /// The time after which no further trial begins.
    pub limit: Duration,
}

impl Proof {
    /// Runs a trial for each of the command's writes. Stops early if a trial shows that the command is
    /// unsafe, if it leaves a doubt about the takeover, or if `--limit` has passed.
    pub async fn test(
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
