//! The verdict on the trials. A pass needs evidence: anything that a trial could not show is a doubt.

use std::process::ExitCode;

use super::{
    assignment::{Effect, assignments},
    committed_row::{CommittedRow, TriggerOperation},
    database::Blocker,
    late_writes::repeats_any,
    trial::{Progress, Trial},
};
use crate::exit_status::ExitStatus;

pub enum ProofVerdict {
    Passed,
    /// No trial has failed, but a doubt remains. The text has its cause and the remedy.
    Undecided(String),
    /// These rows were inserted twice. Only the user knows whether that is intended.
    Duplicates(Vec<CommittedRow>),
    /// The last trial has late writes that are not harmless.
    LateWrite,
    /// `--check` has returned these rows after the last trial.
    CheckFailed(Vec<String>),
}

impl ProofVerdict {
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::Passed => ExitCode::SUCCESS,
            Self::Undecided(_) | Self::Duplicates(_) => ExitStatus::Warnings.into(),
            Self::LateWrite | Self::CheckFailed(_) => ExitStatus::Unsafe.into(),
        }
    }
}

/// Returns why a trial has shown neither a takeover nor a lock that holds.
pub fn doubt_about_takeover(trial: &Trial, earlier: &[Trial]) -> Option<String> {
    if earlier.iter().any(|earlier| earlier.covers(&trial.write)) {
        return None;
    }
    let mut theirs = trial.during_pause.transactions.values().flatten();
    let has_got_there = theirs.any(|write| write.is_like(&trial.write));
    let doubt = match trial.progress {
        _ if trial.before_write.is_idle => {
            "the stopped write was cancelled during the pause. Turn statement_timeout off for this test"
        }
        Progress::TookOver | Progress::Blocked(Blocker::Lock | Blocker::TryLock) => return None,
        Progress::Blocked(Blocker::RowElsewhere) => {
            "the other copy had read this table, and then waited for a row in another one. Restore the \
             data, and test all tables, without --table"
        }
        Progress::Blocked(Blocker::TableInUse) => {
            "the other copy waited for a table that the stopped copy was only using. Run statements such as \
             `create index` before the test, and not in the command"
        }
        _ if has_got_there && trial.during_pause.rows.is_empty() => {
            "the other copy ran this statement, but changed no row. Give the command work for several runs"
        }
        _ if trial.holds_advisory_lock => {
            "the stopped copy held an advisory lock, which may have kept the other copy out. That can only \
             be tested at a copy's first write: select the tables that the lock protects with --table"
        }
        _ if trial.before_write.has_locked_rows => {
            "the other copy did not get to this write, and the stopped copy had locked rows. With `skip \
             locked` or `nowait`, each copy needs rows of its own. --pause only matters if you also have a \
             lock that expires"
        }
        Progress::Failed(status) => {
            return Some(format!(
                "the other copy failed ({status}), as its output above says. If it was denied a lock that \
                 expires, add a longer --pause"
            ));
        }
        Progress::None => {
            "the other copy did not get to this write meanwhile. If your lock expires later, add a longer \
             --pause. Otherwise there may be no work for two"
        }
    };
    Some(doubt.into())
}

/// Returns why a pause at a slightly different moment could do harm, although this one has not.
pub fn doubt_about_timing(trial: &Trial) -> Option<&'static str> {
    if trial.progress != Progress::TookOver {
        return repeats_any(trial.other_rows(), trial.stopped_rows()).then_some(
            "the other copy waited for a lock, and then wrote the same values. It may have read the row \
             before it waited. Add --check to decide",
        );
    }
    if trial.stopped_rows().next().is_some() {
        return None;
    }
    if trial.after_write.has_changed_rows {
        return Some(
            "Postgres accepted a late write, but its transaction did not commit. If your application checks \
             its lock before it commits, a pause after that check is unsafe. If a later statement protects \
             the transaction, add --check to decide",
        );
    }
    let stores_values = assignments(&trial.write.statement)
        .is_none_or(|all| all.iter().any(|one| one.effect != Effect::Computes));
    (trial.before_write.has_unused_snapshot && stores_values).then_some(
        "the late write failed above read committed, but its transaction had not read the table. It may \
         succeed after a pause before that transaction. Test at read committed",
    )
}

/// A statement takes its snapshot before it is stopped, so it misses the rows that are inserted meanwhile.
/// Not even the user's invariant can show what the statement would have done to them.
pub fn doubt_about_new_rows(trial: &Trial) -> Option<&'static str> {
    let stopped = &trial.write;
    let mut committed = trial.after_pause.transactions.values().flatten();
    let mut theirs = trial.during_pause.rows.iter();
    let has_missed_rows = !stopped.is_insert()
        && committed.any(|write| write.session == stopped.session && write.is_like(stopped))
        && !trial.stopped_rows().any(|row| row.source.table == stopped.table)
        && theirs
            .any(|row| row.source.table == stopped.table && row.source.operation == TriggerOperation::Insert);
    has_missed_rows.then_some(
        "a late statement was accepted and changed nothing, but it could not see the rows that the other \
         copy had inserted. If its condition can match such rows, the command is unsafe",
    )
}

/// Returns a doubt if there was no trial, or names the first write that no trial has covered.
pub fn doubt_about_coverage(trials: &[Trial]) -> Option<String> {
    if trials.is_empty() {
        let doubt = "the command wrote no row, so nothing was tested: is there work left, and does it use \
                     the database in DATABASE_URL?";
        return Some(doubt.into());
    }
    let mut writes = trials.iter().flat_map(Trial::transactions).flatten();
    let untested = writes.find(|write| !trials.iter().any(|trial| trial.covers(write)))?;
    Some(format!(
        "the command did not get to this write again. Give it more work, or restore the data and select \
         the table with --table\n  not tested: {untested}"
    ))
}
