//! Duplicates: rows that both copies have inserted. They need no late write, for example if a job's first
//! commit releases its lock.
//!
//! Correct commands insert equal rows, too, such as a log entry for each run. So a row does not count if the
//! command also repeats it without a second copy at work.

use std::collections::{HashMap, HashSet};

use super::{
    committed_row::{CommittedRow, TriggerOperation},
    trial::Trial,
};

/// Returns the rows that repeat an insert of their trial. `solo_rows` are those of a copy that ran alone,
/// after the trials.
pub fn find_duplicates(trials: &[Trial], solo_rows: &[CommittedRow]) -> Vec<CommittedRow> {
    let mut seen = inserted_fingerprints(solo_rows);
    let mut routine = HashSet::new();
    let mut duplicates = Vec::new();
    for trial in trials {
        let periods = [&trial.before_pause, &trial.during_pause, &trial.after_pause];
        let rows = periods.into_iter().flat_map(|commits| &commits.rows);
        // Runs in different trials do not overlap.
        let inserted = inserted_fingerprints(rows.clone());
        routine.extend(&inserted & &seen);
        seen.extend(inserted);
        // Only one copy works in each of these periods.
        for commits in [&trial.before_pause, &trial.during_pause] {
            routine.extend(inserted_fingerprints(repeated_inserts(&commits.rows).flatten()));
        }
        for inserts in repeated_inserts(rows) {
            let sessions: HashSet<_> = inserts.iter().map(|row| row.source.session).collect();
            let is_repeated_in_one_session = sessions.len() < inserts.len();
            if !is_repeated_in_one_session {
                duplicates.push(inserts[1].clone());
            }
        }
    }
    duplicates.retain(|row| {
        row.fingerprint
            .is_some_and(|fingerprint| !routine.contains(&fingerprint))
    });
    duplicates.sort_by(|a, b| (&a.source.table, &a.columns_json).cmp(&(&b.source.table, &b.columns_json)));
    duplicates
}

fn inserted_fingerprints<'a>(rows: impl IntoIterator<Item = &'a CommittedRow>) -> HashSet<i64> {
    rows.into_iter()
        .filter(|row| row.source.operation == TriggerOperation::Insert)
        .filter_map(|row| row.fingerprint)
        .collect()
}

/// Returns each group of equal rows that were inserted, and not deleted again.
fn repeated_inserts<'a>(
    rows: impl IntoIterator<Item = &'a CommittedRow>,
) -> impl Iterator<Item = Vec<&'a CommittedRow>> {
    let mut groups = HashMap::<_, Vec<_>>::new();
    for row in rows {
        let Some(fingerprint) = row.fingerprint else {
            continue;
        };
        let group = groups.entry(fingerprint).or_default();
        if row.source.operation == TriggerOperation::Insert {
            group.push(row);
        } else {
            group.pop();
        }
    }
    groups.into_values().filter(|group| group.len() > 1)
}
